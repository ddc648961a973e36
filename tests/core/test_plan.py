"""Planned steps and rounds end with whatever they were planned for."""

import copy
import gc
import weakref
from dataclasses import dataclass

import numpy as np
import pytest

from localsgd import Arena, ModelAverager, every, run_threads
from localsgd.comm import NON_MEMBER
from localsgd.core.mean import Mean
from localsgd.core.periodic import Hierarchy
from support.kernels import require_kernels


def trained(params, comm=None, period=4):
    """An averager that is one step after its second round."""
    averager = ModelAverager(every(period), comm)
    for _ in range(2 * period + 1):
        averager.average_parameters(params)
    return averager


@pytest.mark.parametrize("convert", [lambda arena: arena, lambda arena: [arena]])
def test_a_step_without_a_round_refuses_a_new_arena_of_a_smaller_group(convert):
    def work(comm):
        pair = comm.split(comm.rank // 2)
        arena = Arena([np.zeros(3)], comm)
        of_pair = Arena([np.zeros(3)], pair)
        averager = trained(convert(arena))
        with pytest.raises(ValueError, match="comm"):
            averager.average_parameters(convert(of_pair))
        assert averager.step == 9

    run_threads(4, work)


def test_a_step_without_a_round_checks_the_first_plain_arrays_after_arenas():
    def work(comm):
        arena = Arena([np.zeros(3)], comm)
        averager = trained([arena], comm)
        with pytest.raises(TypeError, match="int64"):
            averager.average_parameters([np.zeros(3, np.int64)])

    run_threads(1, work)


@pytest.mark.parametrize("make", [lambda comm: [np.zeros(3)], lambda comm: [Arena([np.ones(3)])]])
def test_a_step_without_a_round_refuses_an_empty_list(make):
    def work(comm):
        params = make(comm)
        averager = trained(params, comm)
        with pytest.raises(ValueError, match="got an empty sequence"):
            averager.average_parameters([])

    run_threads(1, work)


@pytest.mark.main
def test_an_averager_does_not_keep_the_memory_of_an_arena():
    def work(comm):
        arena = Arena([np.zeros(100_000)], comm)
        averager = trained(arena, comm)
        references = [weakref.ref(arena), weakref.ref(arena.flat)]
        del arena
        gc.collect()
        assert [reference() for reference in references] == [None, None]
        assert not averager.rule._plan.rounds

    run_threads(2, work)


@pytest.mark.parametrize("count", [3, 100_001])
@pytest.mark.parametrize("has_arena", [False, True])
def test_ranks_may_differ_in_which_rounds_they_have_planned(count, has_arena):
    require_kernels()

    def work(comm):
        arena = Arena([np.zeros(count)], comm)
        subclass = type("Unplanned", (Mean,), {"__module__": "localsgd.averagers.new"})
        averager = ModelAverager(every(1), comm, rule=subclass if comm.rank else Mean)
        values = arena.flat if has_arena else np.zeros(count)
        for step in range(1, 6):
            values += 2 * comm.rank
            averager.average_parameters(arena if has_arena else values)
            assert set(values.tolist()) == {step}
        return bool(averager.rule._plan.rounds)

    assert run_threads(2, work) == [True, False]


def test_a_subclass_of_a_built_in_schedule_is_asked_in_each_step():
    @dataclass(frozen=True)
    class AlsoAfterSeven(Hierarchy):
        def due(self, step):
            return step == 7 or super().due(step)

    def work(comm):
        averager = ModelAverager(AlsoAfterSeven(((4, "world"),), 0), comm)
        return [step for step in range(1, 10) if averager.average_parameters(np.zeros(1))]

    assert run_threads(1, work) == [[1, 5, 7, 9]]


def test_a_worker_outside_the_group_has_no_rounds_whatever_group_is_due():
    def work(comm):
        averager = ModelAverager(every(1), NON_MEMBER)
        averager.rule.group_due = lambda step: comm
        return averager.average_parameters(np.zeros(1))

    assert run_threads(1, work) == [False]


def test_a_copy_may_reach_the_averager_from_its_rule():
    def work(comm):
        arena = Arena([np.zeros(3)], comm)
        averager = trained(arena, comm)
        averager.listeners.append(averager)
        assert copy.deepcopy(averager.rule).rounds.listeners[0].step == 9

    run_threads(1, work)


def test_a_subclass_is_asked_in_every_step():
    class Pausing(Mean):
        is_paused = False

        def group_due(self, step):
            return None if self.is_paused else super().group_due(step)

    def work(comm):
        w = np.zeros(1)
        averager = ModelAverager(every(2), comm, rule=Pausing)
        before = [averager.average_parameters(w) for _ in range(5)]
        averager.rule.is_paused = True
        return before.count(True), any(averager.average_parameters(w) for _ in range(4))

    assert run_threads(2, work) == [(2, False)] * 2
