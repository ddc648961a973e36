"""Values that travel along a tree: they arrive, use few peers, and name the right late rank."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import pytest

from cli.jobs import run
from localsgd import Communicator, RankFailure, run_threads
from localsgd.comm.transports import ThreadTransport
from localsgd.comm.waiting import Mail, Patience, UnknownRanks, Waiter
from localsgd.comm.waiting.tree import Node
from support.watchdog import WAIT_S


@pytest.fixture
def along_tree(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets threads use the tree, as MPI does."""
    monkeypatch.setattr(ThreadTransport, "opens_connections", True)


def test_a_parent_is_the_rank_without_its_last_nonzero_digit() -> None:
    assert Node.of(0, 7, 4) == (None, {1: 1, 2: 2, 3: 3, 4: 4, 5: 4, 6: 4})
    assert Node.of(4, 7, 4) == (0, {5: 5, 6: 6})
    assert Node.of(6, 7, 4) == (4, {})
    assert Node.of(16, 26, 4).children == [17, 18, 19, 20, 24]
    assert Node.of(0, 7, 7).children == [1, 2, 3, 4, 5, 6]


def test_none_of_1024_ranks_has_more_than_15_peers() -> None:
    nodes = [Node.of(rank, 1024, 4) for rank in range(1024)]
    parents = {child: rank for rank, node in enumerate(nodes) for child in node.children}
    assert parents == {rank: nodes[rank].parent for rank in range(1, 1024)}
    assert max(len(node.children) + (node.parent is not None) for node in nodes) == 15


@pytest.mark.usefixtures("along_tree")
@pytest.mark.parametrize("size", [2, 6, 23])
def test_long_values_arrive_in_rank_order(size: int) -> None:
    values = [str(rank) * (10_000 + rank) for rank in range(size)]
    assert run_threads(size, lambda comm: comm.collect(values[comm.rank])) == [values] * size


@pytest.mark.usefixtures("along_tree")
def test_no_rank_sends_to_all_others_at_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    peers = defaultdict(set)
    send = ThreadTransport.send

    def recording(transport, data, dest, tag):
        peers[transport.rank].add(dest)
        return send(transport, data, dest, tag)

    monkeypatch.setattr(ThreadTransport, "send", recording)
    run_threads(32, lambda comm: comm.allocate(3, "float32").size, hosts="8+8+8+8")
    # Its children, and the first rank of the last host, which gets its headers.
    assert peers[0] == {1, 2, 3, 4, 8, 12, 16, 24}
    assert max(map(len, peers.values())) == 8


@pytest.mark.usefixtures("along_tree")
@pytest.mark.parametrize("late", [16, 20, 22])
def test_rank_0_names_the_late_rank_and_not_one_that_forwards_its_value(late: int) -> None:
    """The value of rank 22 travels through ranks 20 and 16."""

    def work(comm: Communicator) -> tuple[int, ...]:
        if comm.rank == late:
            return ()

        def give_up_with_rank_0(missing: Sequence[int]) -> None:
            if comm.rank != 0:
                comm.transport.check([0])

        unknown = UnknownRanks(comm.rank, "no response yet", give_up_with_rank_0)
        waiter = Waiter(Patience(1.0 if comm.rank == 0 else WAIT_S), unknown)
        with pytest.raises(RankFailure) as raised:
            Mail(comm.transport, waiter).collect(comm.rank)
        return raised.value.ranks

    assert run_threads(23, work)[0] == (late,)


LOSES_A_PARENT = """
import os, signal
import localsgd
from localsgd.comm.waiting import Mail

comm = localsgd.world(deadline_s=100)
if comm.rank == 4:
    Mail._write = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
try:
    comm.collect("long" * 10_000)
    comm.barrier()
except localsgd.RankFailure:
    comm.shrink()
found = comm.collect(str(comm.started_as[comm.rank]) * 10_000)
os.write(1, "".join(text[0] for text in found).encode() + b"\\n")
"""


@pytest.mark.faults
@pytest.mark.parametrize("layout", ["7", "5+2"])
def test_ranks_continue_if_their_parent_dies_before_it_forwards_the_answer(tmp_path, layout):
    script = tmp_path / "job.py"
    script.write_text(LOSES_A_PARENT)
    ended = run("run", "-n", "7", "--layout", layout, "--fault-tolerant", str(script))
    assert ended.stdout.split() == ["012356"] * 6, ended.stderr
