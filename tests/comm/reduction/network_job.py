"""Rounds between hosts for ``test_network_under_mpi.py``; the argument names a function here."""

import os
import signal
import sys
import time

import numpy as np

import localsgd
from localsgd.comm.chain import Chain

world = localsgd.world()
# For the whole model with the headers, for its parts with the headers, and for chunks.
COUNTS = (10, 20_000, 1_000_000)
KEPT = []
EAGER_LIMIT = "OMPI_MCA_btl_tcp_eager_limit"


def say(text):
    os.write(1, f"{text}\n".encode())


class Training:
    """Has had three rounds in its own group."""

    def __init__(self, count, **patience):
        self.comm = localsgd.world(**patience).split(0)
        self.params = [np.zeros(count), np.zeros(3)]
        self.averager = localsgd.ModelAverager(localsgd.every(1), self.comm)
        for _ in range(3):
            self.step()

    def step(self):
        self.params[0][...] = world.rank
        self.averager.average_parameters(self.params)
        assert (self.params[0] == (world.size - 1) / 2).all()

    def error_of_step(self):
        try:
            self.step()
        except localsgd.RankFailure as error:
            assert (self.params[0] == world.rank).all()
            return error
        raise AssertionError("the round has completed")


def recorded_requests():
    """Lists the lengths of all messages that are sent from now on, and all persistent requests."""
    from localsgd.comm.transports.mpi import MpiTransport
    from localsgd.comm.transports.mpi_requests import PersistentRequests

    lengths = []
    requests = []
    make = PersistentRequests.__init__
    send = MpiTransport.send

    def record_single(self, data, *args):
        lengths.append(data.size)
        return send(self, data, *args)

    def record(self, *args):
        make(self, *args)
        lengths.extend(data.size for data, _ in self._sends)
        requests.extend(self._requests)

    PersistentRequests.__init__ = record
    MpiTransport.send = record_single
    return lengths, requests


def message_lengths():
    lengths, _ = recorded_requests()
    for count in COUNTS:
        Training(count)
    if world.rank == 0:
        say(f"{max(lengths)} {os.environ[EAGER_LIMIT]}")


def many_plans():
    _, requests = recorded_requests()
    groups = [world.split(0) for _ in range(3)]
    for comm in groups:
        for count in (*range(1, 100), *COUNTS):
            values = np.full(count, float(comm.rank))
            comm.allreduce(values, "mean", update=lambda part, mean: None)
            assert (values == 0.5).all()
        comm.close()
    world.close()
    assert len(requests) > 1000
    say(f"{sum(map(bool, requests))} requests are left")


def different_arrays():
    """The rank that comes first has sent values early, along its own arrays."""
    for first in (0, 1):
        comm = world.split(0)
        for _ in range(2):
            flat = np.arange(3_000_000.0) + 2 * comm.rank
            time.sleep(0.1 * (comm.rank != first))
            comm.allreduce(Chain(np.split(flat, [70_000 + comm.rank, 900_000])), "mean")
            assert (flat == np.arange(3_000_000) + 1).all()
    say("equal")


def left():
    for training in [Training(count) for count in COUNTS]:
        if world.rank == 1:
            training.comm.close()
        else:
            say(str(training.error_of_step()).rpartition("failed: ")[2])
        world.barrier()


def killed():
    trainings = [Training(count) for count in COUNTS]
    # The job succeeds although these groups, which have lost a rank, are never closed.
    KEPT.extend(trainings)
    world.barrier()
    if world.rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    for training in trainings:
        error = training.error_of_step()
        say("lost [1]" if "rank 1 " in str(error) else error)
    world.shrink()
    values = np.ones(COUNTS[-1])
    world.allreduce(values, "sum")
    say(f"sum {values.mean():g}")


def late():
    for training in [Training(count, deadline_s=1) for count in COUNTS]:
        if world.rank != 1:
            error = training.error_of_step()
            say("late [1]" if "for rank 1" in str(error) else error)
        world.barrier()


globals()[sys.argv[1]]()
