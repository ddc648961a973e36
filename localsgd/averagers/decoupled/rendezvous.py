"""``Membership``: how the workers of a run connect to each other."""

from __future__ import annotations

import atexit
import os
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from typing import Any
from weakref import WeakMethod, WeakSet

from localsgd.averagers.decoupled.admission import LATER, Admission, Replacements, Returning
from localsgd.averagers.decoupled.handshake import Secret, release
from localsgd.averagers.decoupled.history import Line
from localsgd.averagers.decoupled.invitation import DOOR, Endpoint, Invitation
from localsgd.averagers.decoupled.links import Links, SimulatedLinks, TcpLinks
from localsgd.averagers.decoupled.mirror import Mirror
from localsgd.averagers.decoupled.records import Record, Shapes
from localsgd.averagers.decoupled.roster import Roster
from localsgd.averagers.decoupled.shared_fragments import FLUSHED, WHOLE, SharedFragments
from localsgd.comm import MismatchError
from localsgd.comm.communicator import Call, Communicator
from localsgd.comm.machine.addresses import listen, listening_address, own_addresses
from localsgd.data import states_for_joining

# Encrypts the connections; on by default with ``--door``.
_TLS = "LOCALSGD_TLS"
# The groups whose first run others may join.
_OPENED: WeakSet[Communicator] = WeakSet()


class Membership:
    """What a worker needs to take part in a run.

    Attributes:
        mirror: the other workers, and the copies and merges of all fragments.
        links: the connections to workers on other hosts; the caller starts them.
        replacements: starts other workers during the run; None if none may be started.
        step: the step of the others when this worker joined; None for an original worker.
        data: where it continues in the data then, as arguments of ``localsgd.data.arrive``.
    """

    mirror: Mirror
    links: Links
    replacements: Callable[[], None] | None = None
    step: int | None = None
    data: Mapping[str, Any] | None = None

    def __init__(
        self,
        comm: Communicator,
        shapes: Sequence[Shapes],
        kept: int,
        lines: Sequence[str],
        lost_after_s: float,
        *,
        opens: bool,
        later: Mapping[int, Line],
    ) -> None:
        """Collective among the original workers; another one joins the running job.

        Args:
            kept: the number of arrays in the outer optimizer's state.
            lines: settings that must be equal on a worker that joins later.
            opens: whether others may join, if the job was started for it. They can join only the
                first run of a group, because a door file describes one run.
            later: the workers that joined the run that is replayed, by number; they are started
                again.

        Raises:
            MismatchError: if the hosts have different releases of localsgd, or a worker that joins
                has other settings.
            RankFailure: if it gets no place.
            ValueError: if it has joined already; if a simulation should replay a run that workers
                joined; or for a wrong environment variable.
        """
        self._comm, self._shapes, self._kept = comm, shapes, kept
        self._lines, self._lost_after_s = lines, lost_after_s
        if comm.called is None:
            self._form_group(later, opens=opens)
        else:
            self._join(comm.called, opens=opens)

    def _form_group(self, later: Mapping[int, Line], *, opens: bool) -> None:
        comm = self._comm
        if later and comm.simulated:
            raise ValueError(
                f"a simulation cannot replay a run that workers joined, got {len(later)} of them: "
                "use localsgd replay"
            )
        invites = opens and (comm.growable or DOOR in os.environ) and comm not in _OPENED
        if invites:
            _OPENED.add(comm)
        opens = invites or bool(later)
        capacity = comm.size + LATER if opens else comm.size
        shared = SharedFragments(comm, self._shapes, self._kept, capacity)
        roster = Roster(comm.rank, comm.topology.hosts, shared.pages, self._lost_after_s, comm.now)
        elsewhere = set(roster.founders).difference(roster.hosts[roster.home])
        self.mirror = mirror = Mirror(shared, roster, elsewhere)
        if comm.simulated:
            longest = max(Record.nbytes(shared.words_of_merge, state) for state in shared.states)
            transport = comm.split(0).transport  # type: ignore[attr-defined]  # Every Group has one.
            self.links = SimulatedLinks(mirror, transport, longest)
            return
        if len(roster.hosts) == 1 and not opens:
            self.links = Links()
            return

        secret, listener, mirror.endpoints = _found_job(comm, elsewhere)
        admission = self._admission(secret, capacity) if opens else None
        self.links = TcpLinks(mirror, secret, listener, admission)
        if admission is None:
            return
        if invites and comm.rank == 0:
            admission.open_invitation().publish()
        if later and comm.rank == 0:
            self.replacements = Returning(later, mirror, admission, comm.call).look
        elif invites and comm.growable:
            self.replacements = Replacements(admission, comm.call).look

    def _join(self, call: Call, *, opens: bool) -> None:
        comm = self._comm
        if call.used:
            raise ValueError(
                "a worker that joins a job can create only one DecoupledDiLoCo, got another"
            )
        call.used = True
        invitation = Invitation.of(call.facts)
        place = invitation.request_place(self._lines)
        me, capacity, self.step = place["worker"], place["capacity"], place["step"]
        self.data = place["data"]
        # Only the replacement of a lost worker can own fragments. So only it stores the outer
        # optimizer's state, and accepts connections.
        replaces = invitation.worker is not None
        kept = self._kept if replaces else 0
        shared = SharedFragments(comm, self._shapes, kept, capacity, first=me)
        for twin in shared.merged:
            # Marks the fragments as older than those of the others, until they have arrived.
            for word in (FLUSHED, WHOLE):
                twin.newest.note(word, -1)
        roster = Roster(me, place["hosts"], shared.pages, self._lost_after_s, comm.now)
        roster.admit(me, shared.pages[me], is_replacement=replaces)
        roster.lost = set(place["lost"])
        call.wanted = lambda: not roster.is_over
        endpoints = {worker: Endpoint.of(facts) for worker, *facts in place["endpoints"]}
        listener = None
        if replaces:
            addresses = [address for each in endpoints.values() for address in each.addresses]
            listener, endpoints[me] = _listen(addresses)
        self.mirror = mirror = Mirror(shared, roster, roster.founders)
        mirror.endpoints = endpoints
        for worker in endpoints.keys() - {*roster.founders, me}:
            mirror.add(worker, endpoints[worker])
        admission = None
        if replaces and opens:
            admission = self._admission(invitation.secret, capacity)
            self.replacements = Replacements(admission, comm.call).look
        self.links = TcpLinks(mirror, invitation.secret, listener, admission)
        # So that the others can distinguish the end of this process from a failure.
        atexit.register(_at_exit, WeakMethod(self.links.end))

    def _admission(self, secret: Secret, capacity: int) -> Admission:
        positions = partial(states_for_joining, self._comm)
        return Admission(self.mirror, secret, self._lines, capacity, self._comm.progress, positions)


def _found_job(
    comm: Communicator, elsewhere: Iterable[int]
) -> tuple[Secret, socket.socket, dict[int, Endpoint]]:
    """The job's secret, this worker's socket, and where all workers listen. Collective."""
    new = Secret.new(tls=_uses_tls()) if comm.rank == 0 else None
    releases, addresses, secrets = zip(
        *comm.collect([release(), own_addresses(), new and asdict(new)]), strict=True
    )
    for rank, other in enumerate(releases):
        if other != releases[0]:
            raise MismatchError(
                f"all workers must run the same release of localsgd, got {releases[0]} on rank 0 "
                f"and {other} on rank {rank}"
            )
    listener, own = _listen(address for worker in elsewhere for address in addresses[worker])
    endpoints = dict(enumerate(map(Endpoint.of, comm.collect([*own]))))
    return Secret(**secrets[0]), listener, endpoints


def _uses_tls() -> bool:
    wanted = os.environ.get(_TLS) or ("1" if DOOR in os.environ else "0")
    if wanted not in ("0", "1"):
        raise ValueError(f"{_TLS} must be 0 or 1, got {wanted!r}")
    return wanted == "1"


def _listen(others: Iterable[str]) -> tuple[socket.socket, Endpoint]:
    """A socket for workers at these addresses, and where they find it."""
    address = listening_address(others, anyone=DOOR in os.environ)
    listener = listen(address)
    return listener, Endpoint([address] if address else own_addresses(), listener.getsockname()[1])


def _at_exit(end: WeakMethod[Callable[[], None]]) -> None:
    method = end()
    if method is not None:
        method()
