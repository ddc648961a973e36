"""Options that meet: weights, schedules, codecs and outer steps, with values worked out by hand."""

from __future__ import annotations

from functools import partial
from itertools import pairwise

import numpy as np
import pytest

from localsgd import (
    Arena,
    Communicator,
    DirectionalAverager,
    LocalSGD,
    LowRankAverager,
    ModelAverager,
    Participation,
    SparseAverager,
    StreamingAverager,
    codecs,
    every,
    optim,
    outer,
    run_threads,
)
from localsgd.comm import solo
from localsgd.core.companions import has_come_due
from localsgd.core.mean import Mean
from localsgd.store import Keep
from support.averager_kinds import KINDS, arenas, nesterov, train

pytestmark = pytest.mark.main


def test_what_low_rank_has_not_merged_counts_in_full_under_other_weights() -> None:
    """Worker 1 moves by 8 with 3 of 4 samples, then nobody moves."""

    def work(comm: Communicator) -> list[float]:
        params = Arena({"w": np.zeros((4, 4))}, comm, grad=False)
        averager, found = LowRankAverager(every(1), 1, comm), []
        averager.begin(params)
        for moved, samples in ((8, (1, 3)), (0, (3, 1)), (0, (1, 3))):
            params.flat[:] += moved * comm.rank
            averager.record_samples(samples[comm.rank])
            averager.average_parameters(params)
            found.append(float(params.flat[0]))
        return found

    for found in run_threads(2, work):
        assert found == pytest.approx([6, 6, 6])


def test_who_weighs_nothing_sends_nothing_later_either() -> None:
    def work(comm: Communicator) -> list[float]:
        params = Arena({"w": np.zeros(2)}, comm, grad=False)
        averager, found = SparseAverager(every(1), codecs.TopK(2, 2), comm), []
        averager.begin(params)
        for samples in ((1, 0), (1, 1)):
            params.flat[:] += 2 * comm.rank
            averager.record_samples(samples[comm.rank])
            averager.average_parameters(params)
            found.append(float(params.flat[0]))
        return found

    # In the second round worker 1 alone has moved, and what nobody else has sent counts in full.
    assert run_threads(2, work) == [[0, 2]] * 2


def test_a_state_is_averaged_in_the_first_round_after_it_was_due() -> None:
    """Rounds after steps 5, 9, 13, …; due after 4, 8, 12, … and after 12, 24, …"""

    def work(comm: Communicator) -> list[int]:
        params = Arena({"w": np.zeros(1)}, comm)
        optimizer = optim.Adam(params, lr=0.01)
        training = LocalSGD(optimizer, 4, synchronous_steps=5, state={"exp_avg": every(12)})
        found = []
        for step in range(1, 30):
            params.grad.flat[:] = comm.rank + 1.0
            training.step()
            moments = comm.collect(float(optimizer.state["w"]["exp_avg"][0]))
            found += [step] if moments[0] == moments[1] else []
        return found

    rounds = range(5, 30, 4)
    wanted = [next(r for r in rounds if r >= due) for due in (12, 24)]
    assert [step for step in run_threads(2, work)[0] if step > 5] == wanted


def test_what_came_due_between_two_rounds_belongs_to_the_second() -> None:
    """Rounds after steps 1, 5, 9, 13, 17; due after 6 and 12."""
    rounds = [0, 1, 5, 9, 13, 17]
    found = [step for before, step in pairwise(rounds) if has_come_due(every(6), before, step)]
    assert found == [9, 13]


@pytest.mark.parametrize("hosts", ["2", "1+1"])
@pytest.mark.parametrize("few", [codecs.TopK(4, 16), codecs.RandomK(0.7)])
def test_an_outer_optimizer_refuses_codecs_that_send_few_values_between_hosts(
    hosts: str, few: codecs.Codec
) -> None:
    def work(comm: Communicator) -> None:
        ModelAverager(every(2), comm, outer=nesterov(), compress=codecs.TopK(8, 16))
        ModelAverager(every(2), comm, outer=nesterov(), compress=few, error_feedback=False)
        ModelAverager(every(2), comm, compress=few)
        ModelAverager(every(2), comm, outer=nesterov(), compress=few)

    if hosts == "2":
        run_threads(2, work, hosts=hosts)
    else:
        with pytest.raises(ValueError, match="the larger half of them.* use SparseAverager"):
            run_threads(2, work, hosts=hosts)


def test_the_mean_of_a_stream_weighs_every_fragment_by_its_own_samples() -> None:
    """The second fragment left after step 2, so that only step 3 counts; the first never has."""

    def work(comm: Communicator) -> list[float]:
        params = Arena({"a": np.zeros(1), "b": np.zeros(1)}, comm, grad=False)
        averager = StreamingAverager(4, [["a"], ["b"]], comm)
        averager.begin(params)
        for samples in ((1, 1), (1, 1), (3, 1)):
            averager.record_samples(samples[comm.rank])
            averager.average_parameters(params)
        params.flat[:] = comm.rank
        return [float(value[0]) for value in averager.mean_of(params).values()]

    assert run_threads(2, work) == [pytest.approx([3 / 8, 1 / 4])] * 2


def test_all_give_in_synchronous_steps_whatever_the_sample_of_workers() -> None:
    def work(comm: Communicator) -> list[int]:
        schedule = every(2, synchronous_steps=3)
        averager = ModelAverager(schedule, comm, participation=Participation(count=1))
        return [sum(comm.collect(averager.gives_after(step))) for step in (1, 2, 3, 5)]

    assert run_threads(3, work) == [[3, 3, 3, 1]] * 3


def test_a_rule_without_an_anchor_refuses_an_outer_optimizer():
    with pytest.raises(TypeError, match="the rule must derive from Anchored, got Mean"):
        ModelAverager(every(1), solo(), outer=outer.SGD(0.5), rule=Mean)


@pytest.mark.parametrize(
    "merge",
    [
        partial(SparseAverager, codec=codecs.RandomK(0.3)),
        partial(LowRankAverager, rank=1),
        partial(DirectionalAverager, plain=["b"], compress=codecs.TopK(2, 8)),
    ],
)
def test_a_lossy_merge_has_the_same_bits_in_the_rounds_of_other_averagers(merge) -> None:
    def work(comm: Communicator) -> None:
        schedule, found = every(3, synchronous_steps=2), set()
        step = partial(outer.SGD, 0.7) if merge.func is LowRankAverager else nesterov
        for averager in (
            merge(schedule, comm=comm, outer=step()),
            ModelAverager(schedule, comm, outer=step(), merge=merge),
            StreamingAverager(3, 1, comm, synchronous_steps=2, outer=step(), merge=merge),
        ):
            averager.begin(params := arenas(comm))
            train(KINDS["every"], averager, params, range(1, 13))
            found.add(b"".join(arena.flat.tobytes() for arena in params))
        assert len(found) == 1

    run_threads(3, work, hosts="2+1")


def test_a_merge_must_have_that_method_and_gets_its_codec_itself() -> None:
    comm = solo()
    with pytest.raises(TypeError, match="merge must be an object with a method merge"):
        StreamingAverager(4, 2, comm, merge="median")
    with pytest.raises(ValueError, match="pass a codec to that class"):
        StreamingAverager(4, 2, comm, merge=DirectionalAverager, compress=codecs.Int8())


class Smooth:
    def keeps(self):
        return {"running": Keep("zeros")}

    def merge(self, index, arena, kept, group, weight, label):
        delta = kept["anchor"] - arena.flat
        group.allreduce(delta, "mean", weight=weight, label=label)
        running = (delta + kept["running"]) / 2
        return running, {"running": running}


@pytest.mark.parametrize("streams", [False, True])
def test_a_plain_object_merges_and_its_arrays_are_saved(streams) -> None:
    """The mean change is 4 in each round: half of it counts, then a half and a quarter."""

    def work(comm: Communicator) -> list[float]:
        params, saved = Arena({"w": np.zeros(1)}, comm), None
        for _ in range(2):
            averager = (
                StreamingAverager(1, 1, comm, merge=Smooth())
                if streams
                else ModelAverager(every(1), comm, merge=Smooth())
            )
            if saved:
                averager.load_state_dict(saved)
            averager.begin(params)
            params["w"] += 8 * comm.rank
            averager.average_parameters(params)
            saved = averager.state_dict()
        return params["w"].tolist()

    assert run_threads(2, work) == [[5.0]] * 2
