"""Workers that begin with different weights, or drift apart in a warm-up, are told so."""

import warnings

import numpy as np
import pytest

from localsgd import (
    Arena,
    MismatchError,
    ModelAverager,
    PeriodicModelAverager,
    StreamingAverager,
    codecs,
    every,
    outer,
    run_threads,
)

pytestmark = pytest.mark.main


def warnings_of(work, *args):
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        run_threads(3, work, *args, hosts="2+1")
    return [str(warning.message) for warning in said]


def with_outer(**start):
    return ModelAverager(every(2, **start), outer=outer.SGD(0.5))


def in_arena(params):
    return Arena(params, start="keep")


@pytest.mark.parametrize(
    ("make", "convert"),
    [
        (with_outer, list),
        (with_outer, in_arena),
        (lambda: StreamingAverager(4, 2, delay=1, outer=outer.SGD(0.5)), in_arena),
    ],
)
def test_unequal_starts_get_one_warning_with_an_outer_optimizer(make, convert):
    def work(comm, odd_rank):
        params = convert([np.zeros(4), np.full(4, float(comm.rank == odd_rank))])
        averager = make()
        averager.begin(params)
        for _ in range(10):
            averager.average_parameters(params)
        averager.flush(params)

    (message,) = warnings_of(work, 2)
    assert "begun with different parameters" in message
    assert not warnings_of(work, None)


def test_the_comparison_takes_no_collective():
    def work(comm):
        params = Arena(np.zeros(4))
        averager = with_outer()
        before = comm.traffic.calls
        averager.begin(params)
        averager.average_parameters(params)
        averager.average_parameters(params)
        return comm.traffic.calls - before

    assert run_threads(2, work) == [1, 1]


@pytest.mark.parametrize("calls", ["begin load", "load begin", "begin reset begin", "synchronous"])
def test_unequal_weights_that_do_not_become_the_anchor_get_no_warning(calls):
    def work(comm):
        earlier = with_outer()
        earlier.begin(np.zeros(4))
        w = np.full(4, float(comm.rank))
        averager = with_outer(synchronous_steps=int(calls == "synchronous"))
        for call in calls.split():
            if call == "load":
                averager.load_state_dict(earlier.state_dict())
            elif call == "reset":
                averager.reset()
            else:
                averager.begin(w)
        for _ in range(4):
            averager.average_parameters(w)
        assert averager.rounds == 2

    assert not warnings_of(work)


def test_with_compression_the_error_names_the_order_for_resuming():
    def work(comm):
        with pytest.raises(MismatchError, match=r"call load_state_dict\(\) before begin\(\)"):
            ModelAverager(every(2), compress=codecs.Int8()).begin(np.full(4, float(comm.rank)))

    run_threads(2, work, hosts="1+1")


def test_with_compression_the_error_says_that_a_second_begin_is_needless():
    def work(comm):
        w = np.zeros(4)
        averager = ModelAverager(every(2), compress=codecs.Int8())
        averager.begin(w)
        w += comm.rank
        averager.load_state_dict(averager.state_dict())
        with pytest.raises(MismatchError, match=r"needs no begin\(\) after load_state_dict"):
            averager.begin(w)
        averager.reset()
        averager.begin(w)

    run_threads(2, work, hosts="1+1")


@pytest.mark.parametrize("options", [{"outer": outer.SGD(0.5)}, {"compress": codecs.Int8()}])
def test_all_ranks_refuse_a_state_with_one_more_array_even_if_their_shard_fits(options):
    def work(comm):
        earlier = ModelAverager(every(2), **options)
        earlier.begin([np.zeros(13), np.zeros(1)])
        averager = ModelAverager(every(2), **options)
        averager.load_state_dict(earlier.state_dict())
        with pytest.raises(ValueError, match="or other parameters"):
            averager.begin([np.zeros(13)])

    run_threads(4, work, hosts="2+2")


@pytest.mark.parametrize("steps", [3, 5, 9])
def test_a_training_that_ends_in_its_warm_up_is_compared_in_the_flush(steps):
    def work(comm, drift):
        w = np.zeros(2)
        averager = PeriodicModelAverager(4, warmup_steps=5)
        for _ in range(steps):
            w += 1 + drift * comm.rank
            averager.average_parameters(w)
        averager.flush(w)

    (message,) = warnings_of(work, 1)
    assert "gradients are not averaged in the warm-up" in message
    assert not warnings_of(work, 0)


def test_a_warm_up_that_flushes_in_each_step_is_synchronous():
    def work(comm):
        w = np.zeros(2)
        averager = PeriodicModelAverager(4, warmup_steps=5)
        for _ in range(7):
            w += comm.rank
            averager.flush(w)
            averager.average_parameters(w)

    assert not warnings_of(work)
