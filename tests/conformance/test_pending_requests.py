"""While a rank waits in a round, its program's requests progress, as they do in ``Allreduce``.

In each pattern, rank 0 reaches the round only when the others, which are in it, have served it.
"""

import time

import numpy as np
import pytest

import localsgd
from support.backends import WAIT_S

pytestmark = pytest.mark.mpi

COUNT = 200_000


def after_the_others():
    time.sleep(0.02)


def prefetch(mpi, comm, average):
    batch = np.full(COUNT, float(comm.rank == 0))
    request = comm.Irecv(batch, 0) if comm.rank else mpi.REQUEST_NULL
    if comm.rank == 0:
        after_the_others()
        for other in range(1, comm.size):
            comm.Ssend(batch, other)
    average()
    request.Wait()
    assert batch.all()


def strided_report(mpi, comm, average):
    every_other = mpi.DOUBLE.Create_vector(COUNT, 1, 2).Commit()
    values = np.ones(2 * COUNT)
    request = comm.Isend([values, 1, every_other], 0) if comm.rank else mpi.REQUEST_NULL
    if comm.rank == 0:
        after_the_others()
        for other in range(1, comm.size):
            comm.Recv(received := np.zeros(COUNT), other)
            assert received.all()
    average()
    request.Wait()
    every_other.Free()


def nonblocking_sum(mpi, comm, average):
    values = np.ones(COUNT)
    if comm.rank == 0:
        after_the_others()
    request = comm.Iallreduce(mpi.IN_PLACE, values)
    if comm.rank == 0:
        request.Wait()
    average()
    request.Wait()
    assert (values == comm.size).all()


def window(mpi, comm, average):
    memory = np.full(COUNT, float(comm.rank))
    shared = mpi.Win.Create(memory, comm=comm)
    if comm.rank == 0:
        after_the_others()
        last = comm.size - 1
        shared.Lock(last)
        shared.Get_accumulate(np.ones(COUNT), fetched := np.empty(COUNT), last)
        shared.Unlock(last)
        assert (fetched == last).all()
    average()
    shared.Free()


@pytest.mark.parametrize("pattern", [prefetch, strided_report, nonblocking_sum, window])
def test_a_round_does_not_block_the_programs_requests(pattern):
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    if comm.size == 1:
        pytest.skip("a single rank never waits")
    w = np.full(3, 2.0 * comm.rank)
    averager = localsgd.ModelAverager(localsgd.every(1), localsgd.world(deadline_s=WAIT_S))
    pattern(MPI, comm, lambda: averager.average_parameters(w))
    assert w == pytest.approx(comm.size - 1)
