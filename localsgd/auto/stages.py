"""The stages of the automatic choice, and what a review decides in each. Nothing here measures.

| stage | the setting comes from | if a review finds that it suits | if not |
|---|---|---|---|
| measuring | nothing: it is exact gradients | a first choice, then checking | the same |
| first guess | probes, and a part of a step | checking | a correction, then settled |
| checking | timed steps, but no timed rounds | settled | a correction, then settled |
| settled | all of these | settled | doubting |
| doubting | the same | settled | a change, if the doubt has lasted |

Compressed gradients that have not been timed are a trial: they lead to checking, and are then
replaced whenever another setting is better, which costs nothing. The rule expects the best of an
untimed one, so it tries each that could win, and no other.

On a steady link, local steps are corrected at most once. Late rounds need no second review,
and while a sampler still shortens the steps, the choice is checked again.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from localsgd.auto.rule import (
    WORTH_A_CHANGE,
    Costs,
    Trainee,
    best_gradients,
    best_local,
    choose,
    excess_s,
    still_suits,
    time_to_loss,
)
from localsgd.auto.setting import Setting

# How long a setting must stay unsuitable before it changes.
DOUBT_S = 10.0
# By what factor it must be off. The first steps are slower than later ones, so a first choice is
# checked with a smaller margin.
FIRST_MARGIN = 1.3
_MARGIN = 2.0
# Local steps that wait little enough only change to a setting whose period, or whose severity, is
# lower by more than these factors.
_PERIOD_GAIN = 1.25
_SEVERITY_GAIN = 1.5


class Stage(Enum):
    MEASURING = "measuring"
    FIRST_GUESS = "first guess"
    CHECKING = "checking"
    SETTLED = "settled"
    DOUBTING = "doubting"


@dataclass(frozen=True)
class Findings:
    """What a review has measured, which is the same on all ranks.

    Attributes:
        waiting: the share of the time that workers may wait.
        doubt_s: for how long the setting has seemed unsuitable.
        is_late: whether rounds have made workers wait too long, for as long as a switch takes.
        are_unlike: whether a worker is slower than the others, which first steps often are.
        is_balancing: whether a sampler is still finding the workers' shares of a batch.
        is_rebalanced: whether it has made the steps shorter since the last review.
    """

    costs: Costs
    trainee: Trainee
    waiting: float
    doubt_s: float = 0.0
    is_late: bool = False
    are_unlike: bool = False
    is_balancing: bool = False
    is_rebalanced: bool = False

    def waits_too_long(self, setting: Setting) -> bool:
        """Whether the rounds of a setting make workers wait for longer than they may."""
        if setting.period is None:
            return False
        return excess_s(setting, self.costs, self.trainee, self.waiting) > 0


def decide(stage: Stage, current: Setting, findings: Findings) -> tuple[Stage, Setting]:
    """The stage and the setting after a review."""
    best = _best(current, findings)
    if current.period is not None and findings.trainee.synchronous:
        # The setting is from a checkpoint.
        return Stage.CHECKING, best
    if stage in (Stage.FIRST_GUESS, Stage.CHECKING) and _is_compressed(current):
        needs_check = best.period is not None or findings.is_balancing
        stage = Stage.CHECKING if needs_check else Stage.SETTLED
        chosen = best
    else:
        stage, chosen = _keep_or_replace(stage, current, best, findings)
    if chosen != current and _is_compressed(chosen) and chosen.bits not in findings.costs.waits:
        stage = Stage.CHECKING
    return stage, chosen


def _is_compressed(setting: Setting) -> bool:
    return setting.period is None and setting.bits is not None


def _keep_or_replace(
    stage: Stage, current: Setting, best: Setting, findings: Findings
) -> tuple[Stage, Setting]:
    if stage is Stage.MEASURING:
        needs_check = best != Setting() or findings.are_unlike or findings.is_balancing
        return Stage.CHECKING if needs_check else Stage.SETTLED, best

    is_overdue = best != current and findings.waits_too_long(current)
    # Leaving local steps sends the optimizer's state, so a pause for an evaluation must not do it.
    leaves = current.period is not None and best.period is None
    if stage is Stage.FIRST_GUESS or (stage is Stage.CHECKING and not leaves):
        suits = _suits(current, best, findings, FIRST_MARGIN)
        chosen = best if is_overdue or findings.is_rebalanced or not suits else current
        has_stayed = stage is Stage.FIRST_GUESS and chosen == current
        was_hasty = stage is Stage.FIRST_GUESS and findings.are_unlike
        needs_check = has_stayed or was_hasty or findings.is_balancing
        return Stage.CHECKING if needs_check else Stage.SETTLED, chosen

    if is_overdue and findings.is_late:
        return Stage.SETTLED, best
    if _suits(current, best, findings, _MARGIN):
        return Stage.SETTLED, current
    if findings.doubt_s >= DOUBT_S:
        return Stage.SETTLED, best
    return Stage.DOUBTING, current


def _best(current: Setting, findings: Findings) -> Setting:
    """The rule's choice; with the current fragments if that is almost as mild.

    With these, a switch sends nothing and keeps the outer momentum.
    """
    arguments = findings.costs, findings.trainee, findings.waiting
    best = choose(*arguments)
    if current.period is None or best.period is None:
        return best
    similar = choose(*arguments, fragments=[current.fragments])
    return similar if _is_almost_as_mild(similar, best) else best


def _suits(current: Setting, best: Setting, findings: Findings, margin: float) -> bool:
    if current.period is None and best.period is None:
        now_s, best_s = (
            time_to_loss(it, findings.costs, findings.trainee) for it in (current, best)
        )
        if best_s < WORTH_A_CHANGE * now_s:
            return False
    if still_suits(current, findings.costs, findings.trainee, findings.waiting, margin):
        return True
    loses_momentum = current.outer_momentum > 0 and not best.outer_momentum
    if loses_momentum or findings.waits_too_long(current):
        return False
    return _is_almost_as_mild(current, best)


def _is_almost_as_mild(setting: Setting, best: Setting) -> bool:
    if setting.period is None or best.period is None:
        return False
    is_near = setting.period <= _PERIOD_GAIN * best.period
    return is_near and setting.severity <= _SEVERITY_GAIN * best.severity


def alternatives(chosen: Setting, findings: Findings) -> list[Setting]:
    """A choice, and what to try if it lacks memory: more fragments, no delay, then gradients."""
    if chosen.period is None:
        # 8 bits need no memory on the device.
        return [chosen, Setting(bits=8)] if chosen.bits in (4, 2) else [chosen]
    arguments = findings.costs, findings.trainee, findings.waiting
    counts = [factor * chosen.fragments for factor in (2, 4, 8)]
    smaller = [best_local(*arguments, fragments=[count]) for count in counts]
    blocking = [
        best_local(*arguments, fragments=[count], in_background=False)
        for count in (chosen.fragments, counts[-1])
    ]
    return [chosen, *smaller, *blocking, *alternatives(best_gradients(*arguments), findings)]
