"""Blocks of shared memory: zero, whole, and in huge pages without a copy."""

from __future__ import annotations

import gc
import os
import re
import resource

import numpy as np
import pytest

from localsgd import Communicator, run_threads
from localsgd.comm.memory import memfd
from localsgd.comm.memory.memfd import HUGE_BYTES, create_block, inherited_bytes, use_huge_pages

pytestmark = pytest.mark.main


@pytest.mark.parametrize("nbytes", [0, 1, 4097, HUGE_BYTES - 1, HUGE_BYTES, 3 * HUGE_BYTES + 5])
def test_a_new_block_is_zero_and_all_of_its_memory_is_taken(nbytes: int) -> None:
    block, (pid, fd), _ = create_block(nbytes)
    assert block.size == nbytes
    assert not block.any()
    found = os.stat(f"/proc/{pid}/fd/{fd}")
    assert found.st_blocks * 512 >= found.st_size == max(nbytes, 1)


def resident_bytes(array):
    """Those of the mapping that starts at this array."""
    with open("/proc/self/smaps") as file:
        found = re.search(rf"^{array.ctypes.data:x}-.*?^Rss: +(\d+)", file.read(), re.M | re.S)
    return 1024 * int(found[1])


def test_inherited_bytes_take_memory_only_when_they_are_used_and_keep_their_values():
    values = inherited_bytes(3 * HUGE_BYTES + 5)
    assert resident_bytes(values) == 0
    values[HUGE_BYTES + 7] = 9
    use_huge_pages(values)
    # Without huge pages, each of the three has a small one.
    assert resident_bytes(values) >= 3 * 4096
    assert np.flatnonzero(values).tolist() == [HUGE_BYTES + 7]


def test_inherited_bytes_are_private_if_no_mapping_is_left(monkeypatch):
    monkeypatch.setattr(memfd, "_MOST_MAPPED", 0)
    assert inherited_bytes(5).tolist() == [0] * 5


def averages(comm: Communicator, count: int) -> int:
    """Of how many buffers the ranks' numbers 0 and 1 have the mean one half."""
    buffers = [comm.allocate(3, np.float64) for _ in range(count)]
    for buffer in buffers:
        buffer[...] = comm.rank
        comm.allreduce(buffer, "mean")
    return sum(set(buffer.tolist()) == {0.5} for buffer in buffers)


def test_many_blocks_keep_at_most_a_quarter_of_the_files_open() -> None:
    """700 arrays in arenas of their own are 1,400 blocks; a process may often open 1,024 files."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    before = len(os.listdir("/proc/self/fd"))

    def work(comm: Communicator) -> int:
        buffers = [comm.allocate(3, np.float64) for _ in range(100)]
        assert all(len(comm.neighbours(buffer)) == 2 for buffer in buffers)
        return len(os.listdir("/proc/self/fd"))

    resource.setrlimit(resource.RLIMIT_NOFILE, (240, hard))
    try:
        # The other thread may be creating a block, and listing the files opens one, too.
        assert max(run_threads(2, work)) <= max(before, 60) + 4
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    gc.collect()
    assert len(os.listdir("/proc/self/fd")) <= before


def passes_in_child(check) -> bool:
    if not (child := os.fork()):
        try:
            os._exit(0 if check() else 1)
        finally:
            os._exit(2)
    return os.waitpid(child, 0)[1] == 0


@pytest.mark.filterwarnings("ignore:.*fork")
@pytest.mark.parametrize(("nbytes", "share"), [(5, 0.25), (HUGE_BYTES + 5, 0.25), (4097, 0)])
def test_writes_of_a_forked_child_reach_its_own_children_but_not_its_parent(
    monkeypatch, nbytes, share
):
    """With the share 0, the block keeps no file."""
    monkeypatch.setattr(memfd, "_FORK_SHARE", share)
    block, _, close = create_block(nbytes, copy_on_fork=True)
    close()
    block[:] = 1

    def write():
        block[-1] = 7
        return passes_in_child(lambda: (block[:-1] == 1).all() and block[-1] == 7)

    assert passes_in_child(write)
    assert (block == 1).all()


def test_where_workers_may_join_a_quarter_of_the_files_is_left(
    capfd: pytest.CaptureFixture[str],
) -> None:
    """A new worker finds memory by its open file. Where they run out, memory is private."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)

    def work(comm: Communicator) -> int:
        found = averages(comm, 100)
        if comm.rank == 0:
            # As a checkpoint does.
            for fd in [os.dup(0) for _ in range(30)]:
                os.close(fd)
        return found

    resource.setrlimit(resource.RLIMIT_NOFILE, (160, hard))
    try:
        assert run_threads(2, work, fault_tolerant=True, respawn=True) == [100, 100]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    said = capfd.readouterr().err
    assert said.count("memory is not shared") == 1
    # Earlier tests may have left a few.
    assert re.search(r"Too many open files: 12\d of at most 160 \(ulimit -n\)", said)


def test_most_mappings_are_left_to_the_program(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Linux allows a process 65,530; without any left no thread can start."""
    monkeypatch.setattr(memfd, "_MOST_MAPPED", len(memfd._MAPPED) + 30)
    assert run_threads(2, averages, 20) == [20, 20]
    said = capfd.readouterr().err
    assert said.count("memory is not shared") == 1 and "Too many blocks of shared memory" in said


def test_threads_share_a_mapping_of_each_block() -> None:
    """A new buffer of a worker is one block, however many workers see it."""

    def work(comm: Communicator) -> int:
        comm.barrier()
        before = {*memfd._MAPPED}
        comm.barrier()
        buffer = comm.allocate(3, np.float64)
        comm.barrier()
        added = len({*memfd._MAPPED} - before)
        buffer[...] = comm.rank
        comm.barrier()
        assert [memory[0] for memory in comm.neighbours(buffer).values()] == [*range(comm.size)]
        return added

    assert run_threads(12, work) == [12] * 12
