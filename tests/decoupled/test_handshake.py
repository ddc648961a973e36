"""Workers connect only to workers of their own job, with TLS and without."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest

from localsgd import Arena, Communicator, DecoupledDiLoCo, MismatchError, optim, run_threads
from localsgd.averagers.decoupled import handshake, rendezvous
from localsgd.averagers.decoupled.handshake import (
    HandshakeError,
    ReleaseError,
    Secret,
    accept,
    connect,
)
from localsgd.comm.machine.addresses import listen
from support.watchdog import WAIT_S


async def tried(server: Secret, client: Secret) -> str:
    """What the client reads once it is connected, and the release of TLS."""
    loop = asyncio.get_running_loop()
    with listen("127.0.0.1") as listener:

        async def serve() -> None:
            _, writer = await accept((await loop.sock_accept(listener))[0], server)
            writer.write(b"hello")
            writer.close()

        serving = asyncio.create_task(serve())
        try:
            reader, writer = await connect("127.0.0.1", listener.getsockname()[1], client)
            tls = writer.get_extra_info("ssl_object")
            found = (await reader.read()).decode()
            writer.close()
            return f"{found} {tls and tls.version()}"
        finally:
            await asyncio.gather(serving, return_exceptions=True)


def test_only_the_secret_of_the_job_connects() -> None:
    """A certificate alone is not enough, nor the key alone where there is a certificate."""
    plain, job, other = Secret("a"), Secret.new(tls=True), Secret.new(tls=True)
    assert asyncio.run(tried(plain, plain)) == "hello None"
    assert asyncio.run(tried(job, job.for_clients)) == "hello TLSv1.3"
    for server, client in (
        (plain, Secret("b")),
        (job, Secret("b", job.certificate)),
        (job, Secret(job.key, other.certificate)),
        (job, Secret(job.key)),
        (Secret(job.key), job),
    ):
        with pytest.raises(HandshakeError, match=r"what answers at 127.0.0.1:\d+ is not this job"):
            asyncio.run(tried(server, client))


def test_another_release_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    releases = iter(["1.0", "2.0"])
    monkeypatch.setattr(handshake, "release", lambda: next(releases))
    with pytest.raises(ReleaseError, match=r"the worker at 127.0.0.1:\d+ runs localsgd '.\.0'"):
        asyncio.run(tried(Secret("a"), Secret("a")))


def test_hosts_with_different_releases_are_refused_at_the_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    releases = iter(["1.0", "2.0"])
    monkeypatch.setattr(rendezvous, "release", lambda: next(releases))

    def body(comm: Communicator) -> None:
        arena = Arena({"w": np.zeros(1)}, comm)
        training = DecoupledDiLoCo(optim.SGD(arena, lr=0.1), 1, 1, comm=comm)
        with pytest.raises(MismatchError, match=r"same release .* got .\.0 on rank 0"):
            training.step()

    run_threads(2, body, hosts="1+1", deadline_s=WAIT_S)
