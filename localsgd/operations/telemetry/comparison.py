"""Compares the settings of a sweep by what they needed to reach a target value."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from localsgd.operations.telemetry.curves import Point, curves_of
from localsgd.operations.telemetry.lines import Run
from localsgd.operations.telemetry.sweep import Cost, Curves, Setting, cost_of, settings_of

type Mode = Literal["min", "max"]

# Words of a logged name that tell which way is better, and that it is measured on held-out data.
_LOWER = {"loss", "error", "err", "nll", "perplexity", "ppl", "bpb", "bpc", "mse", "rmse", "mae"}
_HIGHER = {"accuracy", "acc", "auc", "f1", "bleu", "recall", "precision", "iou", "reward"}
_HELD_OUT = {"val", "valid", "validation", "eval", "test", "dev", "held", "heldout"}


@dataclass(frozen=True)
class Options:
    """The options of ``localsgd report``; None means that it chooses.

    Attributes:
        network: the link for which the seconds of the curves are predicted, in words.
    """

    metric: str | None = None
    target: float | None = None
    mode: Mode | None = None
    against: Cost | None = None
    log_x: bool = False
    log_y: bool = False
    network: str | None = None


@dataclass(frozen=True)
class Goal:
    """A logged name must fall or rise to a target, which is NaN if no run has a number."""

    metric: str
    mode: Mode
    target: float

    def first_point(self, curve: Sequence[Point]) -> Point | None:
        """The first that reaches the target."""
        sign = _sign_of(self.mode)
        return next((point for point in curve if sign * point.value <= sign * self.target), None)


@dataclass(frozen=True)
class Outcome:
    """How the seeds of a setting did.

    Attributes:
        reached: the first point at the target, of each seed that has one.
        last_values: of all seeds.
    """

    setting: Setting
    reached: Sequence[Point]
    last_values: Sequence[float]

    @property
    def has_diverged(self) -> bool:
        return any(map(math.isnan, self.last_values))

    @property
    def is_eligible(self) -> bool:
        """Whether it may be the best."""
        return len(self.reached) == len(self.last_values) and not self.has_diverged

    def costs(self, cost: Cost) -> list[float]:
        return [cost_of(point, cost) for point in self.reached]


@dataclass(frozen=True)
class Comparison:
    """The settings of a sweep, and their outcomes if there is a name to compare them by."""

    options: Options
    settings: Sequence[Setting]
    goal: Goal | None
    outcomes: Sequence[Outcome]

    @property
    def cost(self) -> Cost:
        """What decides between settings."""
        return self.options.against or "seconds"

    def leader(self) -> Outcome | None:
        """The eligible setting with the lowest mean cost."""
        eligible = [outcome for outcome in self.outcomes if outcome.is_eligible]
        return min(
            eligible,
            key=lambda outcome: sum(outcome.costs(self.cost)) / len(outcome.reached),
            default=None,
        )

    def rivals(self, leader: Outcome) -> list[Outcome]:
        """The other settings with a seed that has needed no more than one of the leader's."""
        most = max(leader.costs(self.cost))
        return [
            outcome
            for outcome in self.outcomes
            if outcome is not leader
            and not outcome.has_diverged
            and min(outcome.costs(self.cost), default=math.inf) <= most
        ]

    def best(self) -> Outcome | None:
        """The leader of several settings, unless it has rivals."""
        leader = self.leader()
        if leader is None or len(self.outcomes) == 1 or self.rivals(leader):
            return None
        return leader


def compare(
    runs: Sequence[Run], options: Options, curves_of: Callable[[Run], Curves] = curves_of
) -> Comparison:
    """Compares runs by the name and the target of the options, or else by a validation loss.

    Raises:
        ValueError: if no run has logged the name, or it does not tell which way is better.
    """
    if options.target is not None and not math.isfinite(options.target):
        raise ValueError(f"--target must be a finite number, got {options.target}")
    settings = settings_of([(run.name, curves_of(run)) for run in runs])
    metric = _metric_of(settings, options)
    if metric is None:
        return Comparison(options, settings, None, ())
    mode = options.mode or _mode_of(metric)
    if mode is None:
        raise ValueError(
            f"the name {metric!r} does not tell whether lower or higher is better: add --mode min "
            "or --mode max"
        )
    curves = [curve for setting in settings for curve in setting.curves(metric)]
    target = _common_target(curves, mode) if options.target is None else options.target
    goal = Goal(metric, mode, target)
    outcomes = [
        Outcome(
            setting,
            [point for point in map(goal.first_point, seeds) if point is not None],
            [curve[-1].value for curve in seeds],
        )
        for setting in settings
        if (seeds := setting.curves(metric))
    ]
    return Comparison(options, settings, goal, outcomes)


def logged_names(settings: Sequence[Setting]) -> list[str]:
    names = (name for setting in settings for curves in setting.seeds for name in curves)
    return list(dict.fromkeys(names))


def is_held_out(metric: str) -> bool:
    """Whether the name is one of a validation."""
    return bool(_words_of(metric) & _HELD_OUT)


def _metric_of(settings: Sequence[Setting], options: Options) -> str | None:
    """The name to compare by; None if there is none, and no option needs one."""
    names = logged_names(settings)
    if options.metric in names:
        return options.metric
    candidates = [name for name in names if _mode_of(name) is not None]
    if options.metric is None and candidates:
        return min(candidates, key=lambda name: (not is_held_out(name), _mode_of(name) != "min"))
    if options == Options():
        return None
    raise missing_metric(names, options.metric)


def missing_metric(names: Sequence[str], metric: str | None) -> ValueError:
    if not names:
        return ValueError("the runs have logged no values: call telemetry.log(val_loss=…)")
    listed = ", ".join(map(repr, names[:20])) + (", …" if len(names) > 20 else "")
    given = "none" if metric is None else repr(metric)
    return ValueError(f"--metric must be a logged name ({listed}), got {given}")


def _words_of(metric: str) -> set[str]:
    """As in ``val_loss``, ``eval/Loss`` or ``valLoss``."""
    return set(re.split(r"[\W_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", metric).lower()))


def _mode_of(metric: str) -> Mode | None:
    words = _words_of(metric)
    if bool(words & _LOWER) == bool(words & _HIGHER):
        return None
    return "min" if words & _LOWER else "max"


def _sign_of(mode: Mode) -> int:
    return 1 if mode == "min" else -1


def _common_target(curves: Sequence[Sequence[Point]], mode: Mode) -> float:
    """The best value that all runs reach, except for those that have not improved in the end."""
    sign = _sign_of(mode)
    improved = [curve for curve in curves if sign * curve[-1].value < sign * curve[0].value]
    bests = [
        min(values)
        for curve in improved or curves
        if (values := [sign * point.value for point in curve if not math.isnan(point.value)])
    ]
    return sign * max(bests, default=math.nan)
