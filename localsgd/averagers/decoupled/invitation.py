"""``Invitation``: what a worker needs to join a running job, and how it requests a place."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from localsgd.averagers.decoupled.frames import FrameError, encode, receive
from localsgd.averagers.decoupled.handshake import (
    TIMEOUT_S,
    HandshakeError,
    ReleaseError,
    Secret,
    close,
    connect,
)
from localsgd.checks import parse_json, read_text
from localsgd.comm import MismatchError, RankFailure

# Names the file to which a job writes its invitation; ``localsgd run --door`` sets it.
DOOR = "LOCALSGD_DOOR"


class Endpoint(NamedTuple):
    """Where a worker accepts connections; others try all addresses of its host."""

    addresses: Sequence[str]
    port: int

    @classmethod
    def of(cls, facts: Sequence[Any]) -> Endpoint:
        """Raises TypeError or ValueError if ``facts`` does not describe an endpoint."""
        addresses, port = facts
        if not (
            isinstance(addresses, list)
            and all(isinstance(address, str) for address in addresses)
            and isinstance(port, int)
            and 0 < port < 1 << 16
        ):
            raise ValueError(f"an endpoint must be a list of addresses and a port, got {facts!r}")
        return cls(addresses, port)


@dataclass(frozen=True)
class Invitation:
    """What a worker needs to join a running job.

    Attributes:
        secret: the secret of the job.
        endpoints: the workers that it may ask for a place, by number.
        worker: the number of a worker that replaces a lost one; only the worker in ``endpoints``
            knows it. None for other workers, which get a number when they join.
    """

    secret: Secret
    endpoints: Mapping[int, Endpoint]
    worker: int | None = None

    def facts(self) -> dict[str, Any]:
        """Return this object as JSON."""
        endpoints = [[worker, *each] for worker, each in self.endpoints.items()]
        facts = {**asdict(self.secret), "workers": endpoints, "worker": self.worker}
        return {name: fact for name, fact in facts.items() if fact not in ("", None)}

    @classmethod
    def of(cls, facts: Mapping[str, Any]) -> Invitation:
        """Raises ValueError if ``facts`` is not an invitation."""
        try:
            names = ("key", "certificate", "private_key")
            secret = Secret(*(str(facts.get(name, "")) for name in names))
            endpoints = {int(worker): Endpoint.of(each) for worker, *each in facts["workers"]}
            return cls(secret, endpoints, facts.get("worker"))
        except (AttributeError, KeyError, TypeError, ValueError):
            raise ValueError("these are not the facts of an invitation") from None

    @classmethod
    def read(cls, path: Path) -> Invitation:
        """Reads the invitation in a file; raises OSError or ValueError if there is none."""
        try:
            return cls.of(parse_json(read_text(path)))
        except ValueError:
            raise ValueError(
                "it must be written by localsgd run --door of the same release"
            ) from None

    def publish(self) -> None:
        """Writes the file for other workers, if the job was asked for one."""
        path = os.environ.get(DOOR)
        if path:
            unfinished = Path(f"{path}.part")
            unfinished.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError):
                unfinished.unlink()
            # Anyone who can read the file can join.
            with open(
                os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w"
            ) as file:
                json.dump(replace(self, secret=self.secret.for_clients).facts(), file)
            unfinished.rename(path)

    def require_job(self) -> None:
        """
        Raises:
            MismatchError: if the job runs another release of localsgd.
            RankFailure: if the job is not running.
        """
        _run(self, None)

    def request_place(self, lines: Sequence[str]) -> dict[str, Any]:
        """Requests a place in the job; returns the answer of ``Admission.answer``.

        Args:
            lines: settings that must be equal on all workers.

        Raises:
            MismatchError: if this worker's settings differ.
            RankFailure: if the job is not running, or has no place.
        """
        answer = _run(self, {"kind": "join", "lines": [*lines], "worker": self.worker})
        if answer["kind"] == "refused":
            raise MismatchError(f"the job refuses this worker: {answer['why']}")
        if answer["kind"] != "place":
            raise RankFailure("the job has no place for another worker", [])
        return answer


def _run(invitation: Invitation, request: Mapping[str, Any] | None) -> dict[str, Any]:
    """Runs ``_ask`` in a thread, because the caller may be in an event loop."""
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(asyncio.run, _ask(invitation, request)).result()


async def _ask(invitation: Invitation, request: Mapping[str, Any] | None) -> dict[str, Any]:
    """The answer of the first worker that decides; without a request, any answer is enough.

    All workers are tried at once, since each may be lost, or behind a firewall that drops
    everything.
    """
    places = [(each, at.port) for at in invitation.endpoints.values() for each in at.addresses]
    tries = [asyncio.create_task(connect(*place, invitation.secret)) for place in places]
    answer: dict[str, Any] = {}
    reason = "no worker answers at " + ", ".join(
        f"{address}:{port}" for address, port in places[:4]
    )
    try:
        for attempt in asyncio.as_completed(tries):
            try:
                reader, writer = await attempt
                if request is None:
                    return {}
                writer.write(encode(request))
                answer, _ = await asyncio.wait_for(receive(reader, lambda _: 0), TIMEOUT_S)
                if answer["kind"] in ("place", "refused"):
                    return answer
            except ReleaseError as error:
                raise MismatchError(f"{error}: install the same release") from None
            except HandshakeError as error:
                reason = str(error)
            except (TimeoutError, OSError, EOFError, FrameError):
                pass
        if not answer:
            raise RankFailure(f"the job cannot be joined: {reason}", [])
        return answer
    finally:
        for each in tries:
            each.cancel()
        for streams in await asyncio.gather(*tries, return_exceptions=True):
            if not isinstance(streams, BaseException):
                await close(streams[1])
