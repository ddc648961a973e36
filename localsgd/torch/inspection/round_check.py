"""``RoundCheck``: checks that rounds reach the model, and that their results stay there.

It knows no causes, and only compares samples of the weights. If a round changes them by c, the next
step moves them by about

    a · gradient + b · (the step before) - share · c

The first two terms are what ordinary optimizers do, which includes their reaction to c. The share
is 1 if the weights are restored or computed from a copy, 0.1 for MADGRAD, and otherwise about 0.

An untested optimizer takes its first step with averaged gradients, so it is usually found before it
can do harm. With given settings, that holds only if it seems to communicate. The check has limits:

- It misses a share below 0.04, as that of MADGRAD with a momentum of 0.99. Under ZeRO, it misses
  any optimizer that undoes rounds gradually. It ignores parameters with fewer than 16 values.
- After 16 periods it looks at 4 of every 16, so a fault that begins later is found up to 14 periods
  later. An optimizer with a copy of the weights is always checked.
- Compressed rounds may leave a parameter unchanged if it hardly trains. So unless its rate is 0, it
  counts as not reached only if rounds change no parameter at all.
- It cannot make a copy equal that the program keeps outside of the optimizer. For 64 steps after
  the switch to gradients, workers take their mean again whenever they differ; if that does not
  help, all ranks raise an error. Such a program cannot take local steps.
- Inside ``join()`` after a rank has run out of data, and with CUDA graphs, it warns but cannot
  switch to gradients.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from localsgd.arrays.sampling import SAMPLES
from localsgd.torch.device import to_device, to_host
from localsgd.torch.inspection.sampling import Sampler

# A parameter is named after this many rounds in a row, so the next one is the fourth.
_ROUNDS = 3
# Fewer values of a parameter say too little.
_ENOUGH_VALUES = 16
# A round is undone if this share of the changed values returns, to within this share of the way.
_MOST_VALUES, _TOLERANCE = 0.6, 0.3
# Nothing is known if the gradient and the last step explain all but this share of c, in squares.
_LEAST_UNEXPLAINED = 0.05
# A share may be chance unless it is this many times its standard error.
_LEAST_SIGNIFICANCE = 4.0
# The share from which a copy of the weights in the optimizer counts as pulling them back; and
# the least share of a later step that is added to it.
_LEAST_PULL, _LEAST_JUMP = 0.04, 0.2


class Step(NamedTuple):
    """The samples of one step, each of shape ``(parameters, 64)``.

    Attributes:
        start: after the previous step.
        before, stepped: before and after the optimizer's work.
        end: after the round, if there was one.
    """

    start: Tensor
    before: Tensor
    stepped: Tensor
    end: Tensor


class Findings(NamedTuple):
    """For each parameter, whether its last rounds were lost in one of three ways."""

    undone: Tensor
    pulled: Tensor
    unreached: Tensor


class _Fit(NamedTuple):
    """For each parameter, how much of a change a step has taken back.

    Attributes:
        is_valid: whether the sample can tell.
        share: by least squares, but at most a half; 0 if it may be chance.
        votes: the number of values that have returned. A few large ones would decide a share.
    """

    is_valid: Tensor
    share: Tensor
    votes: Tensor


class RoundCheck:
    """Works on the samples' device, and never waits for it, except in ``findings``."""

    def __init__(self, sampler: Sampler, sample: Tensor, *, has_peers: bool) -> None:
        """``sample`` has the weights at the start; without peers, rounds need not change them."""
        self._repeats = sampler.repeats
        self._enough = _ENOUGH_VALUES * sampler.repeats
        zeros = torch.zeros_like(sampler.repeats)
        # For each parameter: the rounds in a row that were undone; the number of all judged ones,
        # and the sum of their shares; the periods in a row that have not reached it.
        self._undone = self._judged = self._shares = self._unreached = zeros
        self._has_copy = self._is_reached = zeros > 0
        self._expects_pull = False
        self._most_unreached = _ROUNDS if has_peers else math.inf
        # The samples around each parameter's previous round.
        self._earlier_before = self._earlier_stepped = sample
        # The values that the optimizer has changed in this period.
        self._is_trained = torch.zeros_like(sample, dtype=torch.bool)
        self._last_change = torch.zeros_like(sample)

    def expect_pull(self, has_copy: Sequence[bool]) -> None:
        """Says of each parameter whether its optimizer keeps a copy of the weights."""
        self._expects_pull = any(has_copy)
        (self._has_copy,) = to_device([torch.tensor(has_copy, device="cpu")], [self._enough.device])

    def record_step(self, step: Step) -> None:
        """Call it for each step."""
        self._is_trained = self._is_trained | (step.stepped != step.before)

    def record_round(self, step: Step) -> None:
        """Call it for each step with a round."""
        self._is_reached = self._is_reached | (step.end != step.stepped).any(1)

    def end_period(self, resting: Sequence[bool]) -> None:
        """Call it whenever all parameters have had another round.

        A round leaves a parameter as it is if the workers differ by less than its codec expresses.
        So that counts only if it has changed no parameter at all, or if it was kept from this one.

        Args:
            resting: for each parameter, whether rounds are kept from it, since its rate is 0.
        """
        (is_resting,) = to_device([torch.tensor(resting, device="cpu")], [self._enough.device])
        is_missed = ~torch.where(is_resting, self._is_reached, self._is_reached.any())
        is_trained = self._is_trained.sum(1) >= self._enough.clamp(min=SAMPLES / 2)
        self._unreached = (self._unreached + 1) * (is_trained & is_missed)
        self._is_trained = torch.zeros_like(self._is_trained)
        self._is_reached = torch.zeros_like(self._is_reached)

    def judge(self, with_round: Step, following: Step, gradient: Tensor) -> None:
        """Measures how much of a round the following step has taken back."""
        change = with_round.end - with_round.stepped
        has_round = (change != 0).any(1, keepdim=True)
        change = change * self._is_free(following, has_round)
        self._last_change = torch.where(has_round, change, self._last_change)
        fit = self._fit(change, with_round, following, gradient)
        is_undone = fit.votes >= torch.maximum(_MOST_VALUES * (change != 0).sum(1), self._enough)
        self._undone = torch.where(fit.is_valid, (self._undone + 1) * is_undone, self._undone)
        self._shares = self._shares + fit.is_valid * fit.share
        self._judged = self._judged + fit.is_valid

    def judge_later(self, previous: Step, step: Step, gradient: Tensor) -> None:
        """Looks for a jump back in a later step, as Lookahead makes every few steps."""
        fit = self._fit(self._last_change, previous, step, gradient)
        self._shares = self._shares + (fit.is_valid & (fit.share > _LEAST_JUMP)) * fit.share

    def _fit(self, change: Tensor, previous: Step, step: Step, gradient: Tensor) -> _Fit:
        is_counted = change != 0
        whole = _dot(change, change)
        last_movement = previous.stepped - previous.start
        vectors = torch.stack([gradient, last_movement, change, step.stepped - previous.end])
        change, movement = _without_first(_without_first(vectors * is_counted))
        unexplained = _dot(change, change)
        values = is_counted.sum(1) / self._repeats
        returns = (movement + change).abs() < _TOLERANCE * change.abs()
        share = -_dot(movement, change) / unexplained
        error = (_dot(movement, movement) / unexplained / values).sqrt()
        return _Fit(
            is_valid=(values >= _ENOUGH_VALUES) & (unexplained > _LEAST_UNEXPLAINED * whole),
            share=torch.where(share > _LEAST_SIGNIFICANCE * error, share, 0).clamp(max=0.5),
            votes=(is_counted & returns).sum(1),
        )

    @property
    def has_findings(self) -> Tensor:
        """A boolean on the device."""
        return torch.stack(self._findings()).any()

    def findings(self) -> Findings:
        """On the host."""
        return Findings(*to_host(self._findings()))

    def dismiss_unreached(self) -> None:
        """Call it if rounds change nothing for a good reason, as between equal workers."""
        self._most_unreached *= 8
        self._unreached = torch.zeros_like(self._unreached)

    def _findings(self) -> Findings:
        return Findings(
            undone=self._undone >= _ROUNDS,
            pulled=self._pulled() if self._expects_pull else self._has_copy,
            unreached=self._unreached >= self._most_unreached,
        )

    def _pulled(self) -> Tensor:
        """A slow pull shows only in the mean over all parameters that have a copy."""
        has_evidence = self._has_copy & (self._judged >= _ROUNDS)
        shares = (self._shares * self._has_copy).sum()
        return has_evidence & (shares > _LEAST_PULL * (self._judged * self._has_copy).sum())

    def _is_free(self, step: Step, has_round: Tensor) -> Tensor:
        """False for values that the program holds in place, as by a mask: it may undo those."""
        is_free = (step.before != self._earlier_before) & (step.stepped != self._earlier_stepped)
        self._earlier_before = torch.where(has_round, step.before, self._earlier_before)
        self._earlier_stepped = torch.where(has_round, step.stepped, self._earlier_stepped)
        return is_free


def _without_first(vectors: Tensor) -> Tensor:
    """In each row, the parts of the other samples that are orthogonal to the first."""
    # Squares of small gradients would underflow.
    direction = (vectors[0] / vectors[0].abs().amax(1, keepdim=True)).nan_to_num(0)
    length = _dot(direction, direction).clamp(min=1)
    others = vectors[1:]
    return others - (_dot(others, direction) / length)[..., None] * direction


def _dot(first: Tensor, second: Tensor) -> Tensor:
    return (first * second).sum(-1)
