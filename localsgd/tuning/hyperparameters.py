"""The outer momentum of local steps, and their changes of the inner optimizer.

Both follow from the number of workers and the kind of that optimizer, within limits that keep a
stable training stable. ``make bench-loss`` and ``make bench-tasks`` measure what they cost
(docs/local-steps.md).
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING, Literal

from localsgd.tuning.setting import Setting, lowered

if TYPE_CHECKING:
    from localsgd.tuning.forecast import Trainee

# "optax" stands for its Adam and Muon, of which only the rate can be changed.
type Inner = Literal["adam", "muon", "optax", "sgd", "other"]

# Shorter periods bear almost no outer momentum, and so do not lower the loss.
SHORTEST_PERIOD = 8
USUAL_MOMENTUM = 0.9
# Blocking rounds have no mixing, so without the margin of Adam's noise they need this period.
_SHORTEST_BLOCKING_PERIOD = 11
# A higher momentum fades more slowly, and lengthens these periods up to this many times.
_MOST_STRETCH = 16
# Outer momentum multiplies the progress by this times √workers. Inner and outer momentum together
# oscillate, so Adam and SGD, whose own can be lowered to ``BETA1``, take the most.
_GAINS = {"adam": 2.0, "sgd": 1.4, "muon": 1.0, "optax": 1.0}
BETA1 = 0.5
# Below this period, two workers drift apart so little that they get other numbers.
_LONG_PERIOD = 16
# The rate is only lowered if stable outer momentum restores this share of the progress.
_LEAST_SPEED = 0.85
# SGD on two workers still gains with the share that remains at period 8 and a delay of 1.
_LEAST_SPEED_OF_SGD = 0.84
# The coefficients of ``_stabilized``, for outer momentum and for the share of a delayed round that
# workers apply. tests/tuning/test_auto_stability.py computes what they bear.
_OUTER_MOMENTUM = 0.24
_APPLIED_AFTER_ONE_STEP = 1.3
_APPLIED_LATER = 0.45
# A momentum that has fallen by e to this power limits nothing.
_FADED = 10.0
_LEAST_APPLIED = 0.1
# Shorter steps with the same momentum raise that share by at most this factor.
_MOST_MARGIN = math.sqrt(2)
# Outer momentum is a half in this round. It needs no length of the training to suit a short one.
_RAMP = 4
# A schedule lowers the rate to remove noise, as the workers' mean does, too. So local steps follow
# it less. Muon gains nothing from that.
_RECOVERY = 0.3
# Below this mean size, most values have 16 bits.
_HALF_PRECISION_BYTES = 3
# Second moments change slowly, and training waits for their exchange.
_MOMENT_STEPS, _MOMENT_ROUNDS = 128, 8
# Where the tasks of the benchmark lose half of their computation, and from where to say so.
_ROUNDS_PER_WORKER, _MANY_WORKERS, _SHORT_TRAINING = 4, 4, 2000


def shortest_period(trainee: Trainee, delay: int) -> int:
    """That in which the inner momentum fades enough for stable rounds."""
    if trainee.momentum <= BETA1:
        return SHORTEST_PERIOD
    has_margin = bool(delay) or trainee.inner not in ("sgd", "other")
    usual = SHORTEST_PERIOD if has_margin else _SHORTEST_BLOCKING_PERIOD
    return math.ceil(usual * _stretch(trainee.momentum))


def has_stable_period(momentum: float) -> bool:
    """Whether ``shortest_period`` is short enough to be of use."""
    return _stretch(momentum) <= _MOST_STRETCH


def _stretch(momentum: float) -> float:
    """How many times as long as the usual one a momentum takes to fade; at least 1."""
    return math.log(USUAL_MOMENTUM) / math.log(max(momentum, USUAL_MOMENTUM))


def with_full_rate(setting: Setting, trainee: Trainee) -> Setting:
    """Such rounds, with the best numbers that keep the program's learning rate.

    Longer steps need a higher momentum, and so more mixing, with which workers stay apart. The
    period grows, at most to twice its length, until they apply two thirds of a round.
    """
    assert setting.period is not None
    for period in range(setting.period, 2 * setting.period + 1):
        changed = with_numbers(replace(setting.plain, period=period), trainee, keeps_rate=True)
        if changed.mixing <= max(setting.mixing, 1 / 3):
            break
    return changed


def with_numbers(setting: Setting, trainee: Trainee, *, keeps_rate: bool = False) -> Setting:
    """The best numbers, as far as they are stable and worth a change of the inner optimizer."""
    if setting.period is None:
        return setting
    best = with_best_numbers(setting, trainee.inner, trainee.workers)
    full_rate = _at_full_rate(best)
    stay_close = trainee.workers <= 2 and setting.period < _LONG_PERIOD
    # After a longer delay, the program's own momentum needs much mixing.
    keeps_optimizer = stay_close and trainee.inner != "sgd" and setting.delay <= 1
    # A lower rate strengthens a program's own writes to its weights, unless they are noticed.
    is_guarded = trainee.has_safeguards and not trainee.untested
    is_close_pair = stay_close and trainee.workers == 2
    wanted = best
    least_speed = _LEAST_SPEED
    if keeps_rate or trainee.value_bytes < _HALF_PRECISION_BYTES:
        wanted = full_rate
    elif is_close_pair and _is_adam(trainee):
        slower = _at_lower_speed(best, trainee.workers)
        # A high inner momentum may allow too little outer momentum for that rate.
        if _speed(_stabilized(slower, trainee)) >= least_speed:
            wanted = slower
            keeps_optimizer = keeps_optimizer and not is_guarded
    elif is_close_pair and is_guarded and trainee.inner == "sgd" and setting.delay == 1:
        least_speed = _LEAST_SPEED_OF_SGD
    if not (keeps_optimizer or trainee.has_mixed_groups or trainee.inner == "other"):
        changed = _stabilized(wanted, trainee)
        if _speed(changed) >= least_speed:
            return replace(changed, compensated=True)
    outer_only = replace(
        setting,
        outer_momentum=full_rate.outer_momentum,
        outer_ramp=full_rate.outer_ramp,
        moment_period=best.moment_period,
    )
    return _stabilized(outer_only, trainee)


def keeping_speed(setting: Setting, current: Setting | None, trainee: Trainee) -> Setting:
    """The setting that follows ``current``, without raising Adam's speed up to a period of 16.

    A training that begins with that period gains from the higher speed, but a jump by two thirds in
    the middle can ruin a fine-tuning.
    """
    if current is None or setting.period != _LONG_PERIOD:
        return setting
    if not (trainee.workers == 2 and _is_adam(trainee) and setting.lr_factor < 1):
        return setting
    rounds = replace(setting.plain, mixing=0.0)
    slower = _at_lower_speed(with_best_numbers(rounds, "adam", 2), 2)
    if current.lr_factor != slower.lr_factor or current.lr_recovery:
        return setting
    kept = replace(_stabilized(slower, trainee), compensated=True)
    return kept if _speed(kept) >= _LEAST_SPEED else setting


def _is_adam(trainee: Trainee) -> bool:
    """RMSprop is of the same kind, but has no momentum."""
    return trainee.inner == "adam" and trainee.momentum > BETA1


def _stabilized(setting: Setting, trainee: Trainee) -> Setting:
    """Limits the setting, so that local steps bear 70 % of the curvature that the program's do.

    With a momentum β, steps are stable up to a curvature of 2 (1 + β) / (1 - β) over the distance
    that a constant gradient moves the weights. So steps that are k times shorter allow β^k.

    An oscillation of the weights then fades by β^(period / 2) between rounds. Outer momentum
    repeats it, and so does a round whose correction arrives in the opposite phase. Both must add
    less than what fades.
    """
    assert setting.period is not None
    # Noise makes the steps of an optimizer that normalizes them √workers times shorter.
    noise = 1.0 if trainee.inner in ("sgd", "other") else math.sqrt(trainee.workers)
    shortening = noise / setting.lr_factor
    momentum = trainee.momentum
    limit = setting.beta1 or setting.sgd_momentum
    if limit is None or trainee.has_fixed_momentum:
        margin = min(shortening, _MOST_MARGIN)
    else:
        setting = replace(setting, beta_power=round(shortening, 2))
        momentum = lowered(momentum, limit, setting.beta_power)
        margin = 1.0
    assert setting.period is not None
    fading = min(-setting.period * math.log(max(momentum, 1e-9)), _FADED)
    applied = 1.0
    if setting.delay:
        room = margin * (math.exp(fading / 2) - 1)
        applied = room * (_APPLIED_AFTER_ONE_STEP if setting.delay == 1 else _APPLIED_LATER)
        applied = round(min(1.0, max(applied, _LEAST_APPLIED)), 2)
    most_momentum = _OUTER_MOMENTUM * fading
    if setting.delay > 1:
        most_momentum *= 1 + setting.delay / setting.period
    if trainee.momentum > USUAL_MOMENTUM:
        most_momentum /= _stretch(trainee.momentum)
    # Workers also leave out a part of the outer step, which a higher momentum makes up for.
    outer_momentum = min(setting.outer_momentum, most_momentum) / applied
    return replace(
        setting,
        mixing=round(1 - applied, 2),
        outer_momentum=round(outer_momentum, 3),
        outer_ramp=setting.outer_ramp if outer_momentum else 0,
    )


def _speed(setting: Setting) -> float:
    """How far a constant gradient moves the weights, relative to the program's optimizer."""
    return setting.lr_factor / (1 - (1 - setting.mixing) * setting.outer_momentum)


def with_best_numbers(setting: Setting, inner: Inner, workers: int) -> Setting:
    """The numbers that gave the lowest loss with so many workers, before limits for stability.

    Each of n workers has n times the noise in its gradients. An optimizer that normalizes its steps
    turns that into √n times less progress, while the workers drift apart. So local steps get
    smaller, and outer momentum m makes up for both: it multiplies the progress by 1 / (1 - m).
    """
    if inner == "other":
        return setting
    noise = math.sqrt(workers)
    momentum = round(max(0.0, 1 - 1 / (_GAINS[inner] * noise)), 3)
    # SGD loses no progress, so its mean must move just as fast as in synchronous training.
    lr_factor = round(1 - momentum if inner == "sgd" else workers ** (-1 / 3), 3)
    setting = replace(setting, outer_momentum=momentum, outer_ramp=_RAMP, lr_factor=lr_factor)
    if inner == "optax":
        return setting
    setting = replace(setting, lr_recovery=0.0 if inner == "muon" else _RECOVERY)
    if inner == "sgd":
        return replace(setting, sgd_momentum=BETA1)
    # The steps of a delay are added to a result that they have not seen, and Adam's large outer
    # momentum amplifies them. Muon loses from smaller steps.
    staleness = 1 + 2 * setting.delay / (setting.period or 1) if inner == "adam" else 1
    return replace(
        setting,
        lr_factor=round(lr_factor / staleness, 3),
        beta1=BETA1 if inner == "adam" else None,
        # The second moment then remembers as many samples as in synchronous training.
        beta2_root=workers,
        # Noise slows the gradient's part of a step, but not the decay, which would then prevail.
        decay_factor=round(1 / noise, 3),
        moment_period=max(_MOMENT_STEPS, _MOMENT_ROUNDS * (setting.period or 1)),
    )


def _at_lower_speed(setting: Setting, workers: int) -> Setting:
    """The setting with a ``_speed`` of workers^¼, at any delay and throughout the schedule.

    Adam's steps are √workers times shorter where noise dominates the gradient, and no shorter where
    it does not. This is the geometric mean of both; a higher speed harms fine-tuning.
    """
    lr_factor = workers**0.25 * (1 - setting.outer_momentum)
    return replace(setting, lr_factor=round(lr_factor, 3), lr_recovery=0.0)


def _at_full_rate(setting: Setting) -> Setting:
    """The setting with the program's rate, and so much less outer momentum that it moves as fast.

    Fine-tuning steps are near the rounding step of 16-bit parameters, so smaller ones would vanish.
    """
    momentum = max(0.0, 1 - (1 - setting.outer_momentum) / setting.lr_factor)
    return replace(setting, outer_momentum=round(momentum, 3), lr_factor=1.0, lr_recovery=0.0)


def caution(setting: Setting, workers: int) -> str | None:
    """A warning if training would lose most of its computation."""
    steps = _ROUNDS_PER_WORKER * workers * (setting.period or 0)
    if workers < _MANY_WORKERS or steps < _SHORT_TRAINING:
        return None
    return (
        f"with {workers} workers and a round every {setting.period} steps, a training of fewer "
        f"than {steps:,} steps probably needs more than twice the steps of DDP for the same loss. "
        "Fewer hosts, a faster link, and larger batches or gradient accumulation all help."
    )
