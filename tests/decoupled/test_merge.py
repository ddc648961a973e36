"""Merges of copies: weights, the outer step, and who is left out."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from itertools import permutations
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from ml_dtypes import bfloat16

from localsgd import outer
from localsgd.averagers.decoupled import Merging, Quorum
from localsgd.averagers.decoupled.merge import Copy, Gathering, Merged, directional
from localsgd.averagers.decoupled.merge_log import MergeLog
from localsgd.averagers.decoupled.owned_fragment import OwnedFragment
from localsgd.averagers.decoupled.shared_fragments import STEP, STEPS, TOKENS

WHOLE = [slice(0, 4)]


def copies(*values: Sequence[float], tokens: Sequence[int] = (), steps: int = 1) -> list[Copy]:
    counts = tokens or [1] * len(values)
    return [
        Copy(rank, 1, count, steps, [np.array(numbers, np.float64)])
        for rank, (numbers, count) in enumerate(zip(values, counts, strict=True))
    ]


def merged(start: Sequence[float], merging: Merging, optimizer: Any = None) -> Merged:
    values = np.array(start, np.float64)
    keys = () if optimizer is None else optimizer.kept
    return Merged([values], [{"w": slice(0, values.size)}], optimizer, keys, merging)


def test_a_worker_weighs_its_tokens_times_tokens_per_step() -> None:
    """8 tokens in 4 steps weigh 8 · 2 = 16, in 2 steps 8 · 4 = 32; no steps weigh nothing."""
    assert Copy(0, 1, 8, 4, []).weight == 16.0
    assert Copy(0, 1, 8, 2, []).weight == 32.0
    assert Copy(0, 1, 8, 0, []).weight == 0.0


def test_where_nobody_weighs_anything_all_weigh_equally_and_the_log_says_so() -> None:
    """As in a flush right after a merge: of 2, 4 and one that is left out the mean is 3."""
    three = [replace(copy, tokens=0) for copy in copies([2.0], [4.0], [np.nan])]
    state, log = merged([0.0], Merging("mean")), MergeLog(None, "it")
    left_out = state.left_out(three)
    state.take(three[:2])
    assert state.anchor[0][0] == 3.0
    log.merged(0, 1, three, left_out, Gathering(Quorum(), 3, 1), 0.0, stage=2, flushes=0)
    assert [one["weight"] for one in log.events[0]["who"]] == [0.5, 0.5, 0.0]


def test_the_weighted_mean_is_by_those_weights() -> None:
    """Tokens 1 and 2 in one step weigh 1 and 4: (10 · 1 + 0 · 4) / 5 = 2."""
    state = merged([5.0], Merging("mean"))
    state.take(copies([10.0], [0.0], tokens=[1, 2]))
    assert state.anchor[0].tolist() == [2.0]


def test_nesterov_steps_from_the_last_merge_by_hand() -> None:
    """From 1 with mean 0, so delta 1: buffer 1, 1 - 0.5 (1 + 0.5 · 1) = 0.25.

    Then mean 0 again, delta 0.25: buffer 0.75, 0.25 - 0.5 (0.25 + 0.5 · 0.75) = -0.0625.
    """
    state = merged([1.0], Merging("mean"), outer.SGD(0.5, momentum=0.5, nesterov=True))
    state.take(copies([1.0], [-1.0]))
    assert state.anchor[0].tolist() == [0.25]
    state.take(copies([1.0], [-1.0]))
    assert state.anchor[0].tolist() == [-0.0625]
    assert state.steps == 2


@pytest.mark.parametrize("how", ["mean", "directions"])
def test_heloco_corrects_every_parameter_by_itself(how: Any) -> None:
    """Rate 1, momentum 0.5, buffers (1, 0) after the first merge; then v moves against them.

    trust = 1 / (1 + 3) makes -1 of v to -0.875; u stays at 1.
    """
    where = {"u": slice(0, 2), "v": slice(2, 4)}
    heloco = outer.HeLoCo(1.0, momentum=0.5)
    state = Merged([np.zeros(4)], [where], heloco, heloco.kept, Merging(how))
    state.take(copies([-2.0, 0.0, -2.0, 0.0]))
    assert state.anchor[0].tolist() == [-2.5, 0.0, -2.5, 0.0]
    state.take(copies([-3.5, 0.0, -1.5, 0.0]))
    buffers = [0.5 + 0.5 * 1.0, 0.5 - 0.5 * 0.875]
    wanted = [-2.5 - (1.0 + 0.5 * buffers[0]), 0, -2.5 - (-0.875 + 0.5 * buffers[1]), 0]
    assert state.anchor[0].tolist() == wanted


@pytest.mark.parametrize("count", [2, 3, 4])
def test_form_15_orthogonal_moves_of_one_norm_keep_it(count: int) -> None:
    """The plain mean of them has R / sqrt(M); the tolerance is of rounding."""
    moves = [-2.0 * np.eye(4)[index] for index in range(count)]
    found = directional(np.zeros(4), moves, [1.0] * count, WHOLE)
    np.testing.assert_allclose(np.linalg.norm(found), 2.0, rtol=1e-14)
    mean = merged([0.0] * 4, Merging())
    mean.take(copies(*moves))
    np.testing.assert_allclose(np.linalg.norm(mean.anchor[0]), 2.0 / count**0.5, rtol=1e-14)


def test_form_15_of_equal_moves_it_is_their_mean_and_of_one_the_move_itself() -> None:
    """Tolerances of rounding for the first; the second is exact."""
    move = np.array([0.3, -0.1, 2.0, 0.7])
    found = directional(move, [np.zeros(4)] * 3, [1.0, 2.0, 0.5], WHOLE)
    np.testing.assert_allclose(found, move, rtol=1e-14)
    assert directional(move, [np.zeros(4)], [3.0], WHOLE).tobytes() == move.tobytes()


def test_directions_and_norms_are_weighed() -> None:
    """Norms 3 and 4, weights 1 and 3: (3 + 12) / 4 along (1, 3); the tolerance is of rounding."""
    parts = [np.array([-3.0, 0.0]), np.array([0.0, -4.0])]
    found = directional(np.zeros(2), parts, [1.0, 3.0], [slice(0, 2)])
    np.testing.assert_allclose(found, 15 / 4 * np.array([1.0, 3.0]) / 10**0.5, rtol=1e-14)


def test_directions_that_cancel_become_the_weighted_mean() -> None:
    """Moves 3 and -1 along one axis: directions cancel, (3 - 1) / 2 = 1 does not."""
    found = directional(np.zeros(1), [np.array([-3.0]), np.array([1.0])], [1, 1], [slice(0, 1)])
    assert found.tolist() == [1.0]


def test_tensors_keep_their_own_norms_and_plain_ones_take_the_mean() -> None:
    """Two moves of norm 1 along different axes, in both tensors; 0.5 each is their mean."""
    anchor, parts = np.zeros(4), [-np.array([1.0, 0, 1, 0]), -np.array([0, 1.0, 0, 1])]
    found = directional(anchor, parts, [1.0, 1.0], [slice(0, 2)])
    np.testing.assert_allclose(found[:2], np.full(2, 0.5**0.5), rtol=1e-15)
    assert found[2:].tolist() == [0.5, 0.5]
    places, merging = {"a": slice(0, 2), "e": slice(2, 4)}, Merging("directions", ["e"])
    state = Merged([anchor], [places], None, (), merging)
    state.take([Copy(rank, 1, 1, 1, [part]) for rank, part in enumerate(parts)])
    assert state.anchor[0].tobytes() == (-found).tobytes()


def test_the_order_of_ranks_and_not_of_arrival_makes_the_bits() -> None:
    """Copies of other hosts are stored in the order in which they first arrive."""
    values = np.random.default_rng(0).normal(size=(3, 50))
    words = defaultdict(int, {STEP: 1, STEPS: 1, TOKENS: 1})
    roster = SimpleNamespace(now=None, lost=(), host_of=lambda rank: 0)

    def bits(given: Sequence[Copy]) -> bytes:
        state = merged([0.0] * 50, Merging())
        state.take(given)
        return state.anchor[0].tobytes()

    in_order = copies(*values)
    assert bits(in_order[::-1]) != bits(in_order)
    for order in permutations(range(3)):
        arrived = {r: SimpleNamespace(words=lambda: words, arrays=[values[r]]) for r in order}
        shared = SimpleNamespace(merged=[None], published=[arrived])
        owned = OwnedFragment(0, SimpleNamespace(shared=shared, roster=roster), None, None, None)
        assert bits(owned._copies(owned.ready())) == bits(in_order)


@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_who_is_not_finite_is_left_out(bad: float) -> None:
    found = merged([0.0, 0.0], Merging()).left_out(copies([1.0, 1.0], [bad, 1.0]))
    assert found == {1: "its parameters are not finite"}


def test_who_is_far_outside_the_others_norms_is_left_out() -> None:
    """1000 is not over 100 times 10, 1001 is; of two nobody can say who is wrong."""
    state = merged([0.0], Merging(farthest=100.0))
    assert state.left_out(copies([10.0], [-10.0], [1000.0])) == {}
    found = state.left_out(copies([10.0], [-10.0], [1001.0]))
    assert found == {2: "its delta has norm 1e+03, the others' median in as many steps is 10"}
    assert state.left_out(copies([10.0], [1e9])) == {}
    assert merged([0.0], Merging(farthest=None)).left_out(copies([1.0], [1.0], [1e9])) == {}


@pytest.mark.parametrize("scale", [1e25, 1e-25])
def test_norms_are_right_where_their_squares_do_not_fit_the_dtype(scale: float) -> None:
    state = Merged([np.zeros(1, np.float32)], [{"w": slice(0, 1)}], None, (), Merging())
    moves = [np.array([length * scale], np.float32) for length in (1, 10, 5000)]
    found = state.left_out([Copy(rank, 1, 1, 1, [move]) for rank, move in enumerate(moves)])
    assert set(found) == {2} and "the others' median" in found[2]


def test_who_has_taken_many_more_steps_may_have_gone_as_much_farther() -> None:
    """In 50 steps the others would have gone 500; one who took a single step as long is wrong."""
    state = merged([0.0], Merging(farthest=10.0))
    others = [Copy(rank, 1, 1, 1, [np.array([10.0])]) for rank in range(2)]
    fast = Copy(2, 50, 50, 50, [np.array([5000.0])])
    assert state.left_out([*others, fast]) == {}
    far = Copy(2, 50, 50, 50, [np.array([5001.0])])
    assert set(state.left_out([*others, far])) == {2}
    slow = Copy(2, 1, 1, 1, [np.array([5000.0])])
    assert set(state.left_out([*others, slow])) == {2}


def test_who_has_work_left_in_a_flush_is_not_far_from_those_who_have_none() -> None:
    """These are where the last merge is, but for rounding."""
    rested = [Copy(rank, 9, 0, 0, [np.array([1e-15])]) for rank in (0, 1)]
    busy = [Copy(rank, 9, 4, 2, [np.array([10.0 * rank])]) for rank in (2, 3)]
    assert merged([0.0], Merging()).left_out([*rested, *busy]) == {}


@pytest.mark.parametrize(
    ("given", "error", "words"),
    [
        ({"how": "median"}, ValueError, "merging must be one of directions, mean, got 'median'"),
        ({"plain": "w"}, TypeError, "plain must be names of parameters, got 'w'"),
        ({"farthest": 0.5}, ValueError, "farthest must be at least 1, got 0.5"),
    ],
)
def test_what_is_no_way_to_merge_is_named(given: Any, error: type[Exception], words: str) -> None:
    with pytest.raises(error, match=words):
        Merging(**given)


def test_a_saved_fragment_goes_on_and_another_is_refused() -> None:
    nesterov = outer.SGD(0.5, momentum=0.5, nesterov=True)
    first, second = (merged([1.0, 2.0], Merging("mean"), nesterov) for _ in range(2))
    first.take(copies([0.0, 1.0], [1.0, 1.0]))
    second.load_state_dict(first.state_dict())
    for state in (first, second):
        state.take(copies([0.0, 0.5], [1.0, 1.0]))
    assert first.anchor[0].tobytes() == second.anchor[0].tobytes()
    with pytest.raises(ValueError, match="a saved fragment must have arrays of"):
        merged([1.0], Merging("mean"), nesterov).load_state_dict(first.state_dict())


@pytest.mark.parametrize("how", ["mean", "directions"])
def test_a_mean_of_bfloat16_is_rounded_only_after_the_outer_step(how: Any) -> None:
    """The mean of 1 and the next number rounds to 1; twice its distance from 1 is that number."""
    after_one = 1 + 2.0**-7

    def merge(**options: bool) -> float:
        anchor, *parts = np.array([[1.0], [1.0], [after_one]], bfloat16)
        state = Merged([anchor], [{"w": slice(0, 1)}], outer.SGD(2.0), (), Merging(how), **options)
        state.take([Copy(rank, 1, 1, 1, [part]) for rank, part in enumerate(parts)])
        return float(state.anchor[0][0])

    assert merge() == after_one
    if how == "mean":
        assert merge(rounds_mean=True) == 1
