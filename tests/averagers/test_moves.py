"""Outer steps of averagers that merge moves by rules of their own: where they are the mean's."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import pytest

from localsgd import (
    Arena,
    Communicator,
    DirectionalAverager,
    Guard,
    LowRankAverager,
    ModelAverager,
    SparseAverager,
    codecs,
    every,
    gossip,
    optim,
    outer,
    run_threads,
    solo,
)
from localsgd.averagers import MovesAverager, weights_of_all
from localsgd.outer import OuterOptimizer
from localsgd.store import SHARD, Keep
from support.marked import long
from support.workers import assert_named_by_all, outcomes

pytestmark = pytest.mark.main

Make = Callable[[Communicator, "OuterOptimizer | None"], ModelAverager]

# With these what is merged is the workers' mean move, to rounding.
AS_MEAN: dict[str, Make] = {
    "sparse": lambda comm, o: SparseAverager(every(2), codecs.TopK(7, 7), comm, outer=o),
    "low rank": lambda comm, o: LowRankAverager(every(2), 2, comm, outer=o),
    "directional": lambda comm, o: DirectionalAverager(every(2), comm, plain=["x"], outer=o),
    "directional, a codec": lambda comm, o: DirectionalAverager(
        every(2), comm, plain=["x"], outer=o, compress=codecs.TopK(7, 7)
    ),
}
OUTER: dict[str, Callable[[], OuterOptimizer]] = {
    "nesterov": lambda: outer.SGD(0.7, momentum=0.9, nesterov=True),
    "yogi": lambda: outer.Yogi(0.1),
    "adam": lambda: outer.using(optim.Adam, lr=0.1),
    "slowmo": lambda: outer.SlowMo(lambda: 0.1, beta=0.6),
    "rmsprop": lambda: outer.using(optim.RMSprop, lr=0.1),
}
WITH_MOMENTUM = [kind for kind in AS_MEAN if kind != "low rank"]


def trained(comm: Communicator, averager: ModelAverager, dtype: Any = np.float64) -> np.ndarray:
    """Where seven steps and a flush end."""
    arena = Arena({"x": np.ones(7, dtype)}, comm, grad=False)
    averager.begin(arena)
    for step in range(1, 8):
        arena.flat[...] += 0.1 * np.sin(np.arange(7) + 3 * comm.rank + step) + 0.01
        averager.record_samples(1 + comm.rank)
        averager.average_parameters(arena)
    averager.flush(arena)
    return arena.flat.copy()


@pytest.mark.parametrize(
    ("kind", "step"),
    [
        ("sparse", "nesterov"),
        ("low rank", "rmsprop"),
        ("directional", "adam"),
        ("directional, a codec", "slowmo"),
        *long(("sparse", "slowmo"), ("directional", "yogi"), ("directional, a codec", "nesterov")),
    ],
)
def test_an_outer_step_is_that_of_the_plain_averager(kind: str, step: str) -> None:
    """Float32 is what codecs compute in: 1e-5, where a move has the size of 0.1."""

    def work(comm: Communicator) -> None:
        plain = ModelAverager(every(2), comm, outer=OUTER[step]())
        expected = trained(comm, plain)
        found = trained(comm, AS_MEAN[kind](comm, OUTER[step]()))
        coded = kind == "sparse" or "codec" in kind
        np.testing.assert_allclose(found, expected, rtol=0, atol=1e-5 if coded else 1e-12)
        assert not np.allclose(found, trained(comm, AS_MEAN[kind](comm, None)), atol=1e-2)
        assert len({values.tobytes() for values in comm.gather(found)}) == 1

    run_threads(3, work, hosts="2+1")


@pytest.mark.parametrize("kind", AS_MEAN)
def test_an_outer_optimizer_sends_nothing(kind: str) -> None:
    def work(comm: Communicator) -> None:
        sent = []
        for made in (None, OUTER["rmsprop"]()):
            averager = AS_MEAN[kind](comm, made)
            trained(comm, averager, np.float32)
            sent.append(averager.traffic.sent)
        assert sent[0] == sent[1] > 0

    run_threads(3, work, hosts="1+1+1")


@pytest.mark.parametrize("kind", AS_MEAN)
def test_rounds_go_from_where_a_warm_up_ends(kind: str) -> None:
    """In it gradients are averaged, so workers move alike: by 1. Then each by 2 in one number.

    Of moves from there alone the largest of seven is 2; from the start it would be 3, and others 1.
    """
    few: dict[str, Callable[[Any, Communicator], ModelAverager]] = {
        "sparse": lambda when, comm: SparseAverager(when, codecs.TopK(1, 7), comm),
        "low rank": lambda when, comm: LowRankAverager(when, 1, comm),
        "directional": lambda when, comm: DirectionalAverager(when, comm),
        "directional, a codec": lambda when, comm: DirectionalAverager(
            when, comm, compress=codecs.TopK(1, 7)
        ),
    }

    def work(comm: Communicator) -> list[float]:
        arena = Arena({"x": np.zeros(7)}, comm, grad=False)
        averager = few[kind](every(1, warmup_steps=1), comm)
        averager.begin(arena)
        arena.flat[...] += 1
        assert averager.average_parameters(arena)
        arena.flat[3] += 2
        averager.average_parameters(arena)
        return arena.flat.tolist()

    assert run_threads(2, work) == [[1.0, 1.0, 1.0, 3.0, 1.0, 1.0, 1.0]] * 2


@pytest.mark.filterwarnings("ignore:rank.* left out of a round:UserWarning")
@pytest.mark.parametrize("kind", ["sparse", "low rank", "directional", "directional, a codec"])
def test_who_is_left_out_takes_the_others_result_and_is_none_the_worse(kind: str) -> None:
    """What it has kept is finite still, what all keep alike is so, and rounds go on."""
    guard, few = Guard("leave out", verify=every(1)), codecs.TopK(2, 9)
    kinds: dict[str, Callable[[Communicator], ModelAverager]] = {
        "sparse": lambda comm: SparseAverager(every(1), few, comm, guard=guard),
        "low rank": lambda comm: LowRankAverager(every(1), 1, comm, guard=guard),
        "directional": lambda comm: DirectionalAverager(every(1), comm, guard=guard),
        "directional, a codec": lambda comm: DirectionalAverager(
            every(1), comm, compress=few, guard=guard
        ),
    }

    def work(comm: Communicator) -> None:
        arena = Arena({"m": np.zeros((3, 3)), "v": np.zeros(4)}, comm, grad=False)
        averager = kinds[kind](comm)
        averager.begin(arena)
        for turn in range(4):
            arena.flat[...] += np.sin(np.arange(13) + turn + comm.rank)
            if turn == 1 and comm.rank == 2:
                arena["m"][0] = np.nan
            averager.average_parameters(arena)
            assert averager.rule.rounds.watch.left_out == (turn == 1 and comm.rank == 2)
            kept = averager.state_dict()
            (key,) = set(kept) & {"sparse", "low rank", "directions"}
            assert all(np.isfinite(values).all() for values in kept[key][0].values())
            if "right" in kept[key][0]:
                assert len({v.tobytes() for v in comm.gather(kept[key][0]["right"])}) == 1

    run_threads(3, work)


@pytest.mark.parametrize("kind", WITH_MOMENTUM)
def test_a_state_of_another_outer_optimizer_is_refused_and_changes_nothing(kind: str) -> None:
    one, other = (AS_MEAN[kind](solo(), OUTER[name]()) for name in ("nesterov", "adam"))
    trained(solo(), one)
    trained(solo(), other)
    before = repr(other.state_dict())
    with pytest.raises(
        ValueError, match=r"a saved state must have the arrays \['anchor', 'exp_avg'"
    ):
        other.load_state_dict(one.state_dict())
    assert repr(other.state_dict()) == before
    waiting = AS_MEAN[kind](solo(), OUTER["adam"]())
    waiting.load_state_dict(one.state_dict())
    with pytest.raises(ValueError, match=r"a saved state must have the arrays"):
        trained(solo(), waiting)
    assert not waiting.rule.begun


@pytest.mark.parametrize("step", ["nesterov", "yogi", "adam", "slowmo"])
def test_low_rank_rounds_refuse_outer_momentum(step: str) -> None:
    with pytest.raises(ValueError, match="low-rank rounds can diverge with outer momentum"):
        AS_MEAN["low rank"](solo(), OUTER[step]())
    with pytest.raises(ValueError, match="low-rank rounds can diverge with outer momentum"):
        ModelAverager(
            every(2), solo(), outer=OUTER[step](), merge=AS_MEAN["low rank"](solo(), None)
        )


def test_two_rates_are_refused_on_every_rank() -> None:
    def work(comm: Communicator) -> None:
        lr = 0.5 if comm.rank == 1 else 1.0
        SparseAverager(every(1), codecs.TopK(1, 4), comm, lr=lr, outer=OUTER["nesterov"]())

    words = "lr must be 1 with an outer optimizer, which has one, got 0.5"
    assert_named_by_all(outcomes(2, work), ValueError, words, "codecs and rates")


@pytest.mark.parametrize(
    "make",
    [
        lambda codec: SparseAverager(every(1), codec, solo()),
        lambda codec: DirectionalAverager(every(1), solo(), compress=codec),
        lambda codec: gossip.ChocoAverager(every(1), gossip.ring(), codec, 0.1, solo()),
    ],
    ids=["sparse", "directional", "choco"],
)
def test_codecs_with_which_residuals_grow_are_refused(make: Any) -> None:
    with pytest.raises(ValueError, match="codec must not be unbiased"):
        make(codecs.RandomK(0.1, unbiased=True))
    with pytest.raises(TypeError, match="codec must be one of localsgd.codecs, got 3"):
        make(3)
    with pytest.raises(ValueError, match="k must be at most the 4 numbers of the buffer, got 9"):
        make(codecs.TopK(9, 16)).begin(Arena({"x": np.zeros(4)}, solo(), grad=False))


class Median(MovesAverager):
    """The element-wise median of the workers' changes, as a program would write it."""

    def __init__(self, comm: Communicator | None = None, key: str = "median", **options: Any):
        super().__init__(every(1), comm, key, **options)

    def merge(
        self,
        index: int,
        arena: Arena,
        kept: Mapping[str, np.ndarray],
        group: Communicator,
        weight: float | None,
        label: str,
    ) -> Any:
        weights = weights_of_all(group, weight, label)
        changes = group.gather(kept["anchor"] - arena.flat)
        given = [change for change, share in zip(changes, weights, strict=True) if share > 0]
        return np.median(given, axis=0), {}


def median_after(comm: Communicator, change: float, **options: Any) -> list[float]:
    """The parameters after a round to which this worker contributes a change, from 0."""
    arena = Arena({"x": np.zeros(2)}, comm, grad=False)
    averager = Median(comm, **options)
    averager.begin(arena)
    arena.flat[...] = change
    averager.average_parameters(arena)
    return arena.flat.tolist()


def test_a_method_can_merge_the_changes_of_all_workers() -> None:
    assert run_threads(3, lambda comm: median_after(comm, [1, 9, 2][comm.rank])) == [[2, 2]] * 3


@pytest.mark.filterwarnings("ignore:rank.* left out of a round:UserWarning")
def test_a_method_can_ignore_a_worker_that_is_left_out() -> None:
    def work(comm: Communicator) -> list[float]:
        return median_after(comm, [1, np.nan, 2, 9][comm.rank], guard=Guard("leave out"))

    assert run_threads(4, work) == [[2, 2]] * 4


def test_a_method_works_with_all_workers_by_default() -> None:
    assert Median().comm.size == 1


def test_workers_in_different_steps_do_not_merge() -> None:
    """A method that only gathers compares no steps, so the check before the round has to."""

    class Gathering(Median):
        def merge(self, index: int, arena: Arena, kept: Any, group: Any, *_: Any) -> Any:
            return np.median(group.gather(kept["anchor"] - arena.flat), axis=0), {}

    def work(comm: Communicator) -> None:
        arena = Arena({"x": np.zeros(2)}, comm, grad=False)
        averager = Gathering(comm)
        averager.begin(arena)
        averager.step = comm.rank
        averager.average_parameters(arena)

    for error in outcomes(2, work):
        assert "round after step 1" in str(error)
        assert "round after step 2" in str(error)


@pytest.mark.parametrize(
    ("result", "words"),
    [
        ((1.0, {}), r"must return a change of shape \(2,\), got \(\)"),
        ((np.ones(2), {"size": 1.0}), r"must return 'size' of shape \(2,\), got \(\)"),
        ((np.ones(2), {"sizes": np.ones(2)}), r"\['anchor', 'size'\], got \['sizes'\]"),
        (np.ones(2), "must return the change and a dict of new arrays, got array"),
    ],
)
def test_a_merge_that_returns_something_else_changes_nothing(result: Any, words: str) -> None:
    class Wrong(Median):
        def keeps(self) -> dict[str, Keep]:
            return {"size": Keep("zeros")}

        def merge(self, *_: Any) -> Any:
            return result

    arena = Arena({"x": np.zeros(2)}, solo(), grad=False)
    averager = Wrong(solo())
    averager.begin(arena)
    before = repr(averager.state_dict())
    with pytest.raises((TypeError, ValueError), match=words):
        averager.average_parameters(arena)
    assert repr(averager.state_dict()) == before


def test_names_that_have_another_meaning_are_refused() -> None:
    """They would share an array with the outer optimizer, or be missing in a checkpoint."""

    class Sharing(Median):
        def keeps(self) -> dict[str, Keep]:
            return {"momentum_buffer": Keep("zeros")}

    Sharing(solo())
    with pytest.raises(ValueError, match=r"keeps of Sharing .* got \['momentum_buffer'\]"):
        Sharing(solo(), outer=OUTER["nesterov"]())
    for key in ("step", "schedule", "outer"):
        with pytest.raises(ValueError, match=f"key must be none of .* got '{key}'"):
            Median(solo(), key)


def test_arrays_in_parts_are_refused() -> None:
    """They would not be divided again after a loss, since the anchor is whole on every rank."""

    class Parted(Median):
        def keeps(self) -> dict[str, Keep]:
            return {"size": Keep(place=SHARD)}

    with pytest.raises(ValueError, match=r"without place.* got \['size'\] with one"):
        Parted(solo())


@pytest.mark.long
@pytest.mark.parametrize(
    ("make", "models"),
    [
        (lambda comm: SparseAverager(every(1), codecs.TopK(41), comm), 1.6),
        (lambda comm: LowRankAverager(every(1), 1, comm), 1.3),
        (lambda comm: LowRankAverager(every(1), 1, comm, outer=outer.SGD(0.7)), 1.3),
    ],
)
def test_a_round_needs_memory_for_little_more_than_what_a_worker_sends(
    make: Callable[[Communicator], ModelAverager], models: float
) -> None:
    """One array of the model's size; for sparse rounds also 2 bytes that count each sender."""
    comm = solo()
    arena = Arena({str(i): np.ones((1000, 100), np.float32) for i in range(10)}, comm, grad=False)
    averager = make(comm)
    averager.begin(arena)
    averager.average_parameters(arena)
    tracemalloc.start()
    arena.flat[...] += 1
    averager.average_parameters(arena)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < models * arena.flat.nbytes
