"""The choice: a pure function from a table of timed settings to the next setting.

A setting costs its seconds per step divided by its efficiency. Those in the table cost what the
clock has shown. The others cost what the forecast expects at best, so each is tried if it could
win, and only then.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, replace
from functools import partial

from localsgd.tuning import forecast as rule
from localsgd.tuning.efficiency import efficiency
from localsgd.tuning.forecast import Costs, Trainee
from localsgd.tuning.hyperparameters import SHORTEST_PERIOD, keeping_speed
from localsgd.tuning.setting import Setting
from localsgd.tuning.timing import Timing

type Table = Mapping[Setting, Timing]

EXACT = Setting()
# The running setting stays unless it costs this many times as much as another.
MARGIN = 1.05
# A pace or a period counts as another one if it differs by this factor.
CHANGE = 1.5
# Before their trial has ended, exact gradients must have lost this long, which is no noise.
_CLEAR_S = 0.5
# Leaving local steps sends the model and Adam's two moments. Returning counts as one more mean.
_SWITCH_MEANS = 4


@dataclass(frozen=True)
class Forecast:
    """What is known without a trial.

    Attributes:
        costs: by the probes, with the current step.
        waiting: the share of the time that exact gradients, and rounds, may make workers wait.
        is_link_faster: whether the model takes fewer steps to send than when gradients have lost.
        unfit: the settings for which memory is lacking.
        rare_s: as in ``Timing``; no setting makes it shorter.
        elapsed_s: how long the job has trained, also before it was resumed.
        expects_overlap: as in ``Choice``.
    """

    costs: Costs
    trainee: Trainee
    waiting: float
    is_link_faster: bool = False
    unfit: Set[Setting] = frozenset()
    rare_s: float = 0.0
    elapsed_s: float = math.inf
    expects_overlap: bool = False


def keeps_exact(timing: Timing, waiting: float) -> bool:
    """Whether exact gradients with this timing stay, so that no probe is needed."""
    is_clear = timing.is_complete or timing.steps * timing.wait_s >= _CLEAR_S
    return not (is_clear and timing.wait_share > waiting)


def next_setting(table: Table, current: Setting | None, forecast: Forecast) -> Setting:
    """The setting for the next steps. ``current`` is in the table; None asks for a first guess."""
    if current is not None and current.period and forecast.trainee.may_take_local_steps:
        return _after_local_steps(table, current, forecast)
    if current == EXACT:
        timing = table[EXACT]
        # A busy machine also makes the first steps wait, so the probe must roughly agree.
        is_doubtful = not timing.is_complete and _averages(timing, forecast) > 4
        if is_doubtful or keeps_exact(timing, forecast.waiting):
            return EXACT
    paces = _paces_of_gradients(table, forecast)
    wait_s = paces[EXACT] - forecast.costs.step_s
    if EXACT not in table and wait_s <= forecast.waiting * (paces[EXACT] + forecast.rare_s):
        return EXACT

    costs = {setting: _cost(setting, pace_s, forecast) for setting, pace_s in paces.items()}
    if current in costs:
        timing = table[current]
        # A trial ends early only if even its fastest window has lost.
        pace_s = timing.pace_s if timing.is_complete else timing.fastest_s
        costs[current] = _cost(current, pace_s, forecast) / MARGIN
    best = min(costs, key=costs.__getitem__)

    # Local steps have their own, larger margin, and both once they have lost a trial.
    local, local_s = _local_rival(table, paces[best], forecast)
    gradients_s = costs[best] * (MARGIN if best == current and local not in table else 1)
    return local if local and local_s <= rule.WORTH_A_CHANGE * gradients_s else best


def hinges_on_host(table: Table, current: Setting, forecast: Forecast) -> bool:
    """Whether local steps would win only if the host ran ahead of its device.

    Exact gradients on the devices' own link show whether it does, and leave the training as it is.
    """
    costs = forecast.costs
    at_best = replace(costs, step_s=max(1e-6, costs.step_s - table[current].idle_s))
    if costs.step_s <= MARGIN * at_best.step_s or costs.direct_s is None:
        return False
    if next_setting(table, current, forecast) != current:
        return False
    return next_setting(table, current, replace(forecast, costs=at_best)).period is not None


def excess(table: Table, current: Setting, forecast: Forecast, worth: float = 1.0) -> float:
    """The cost of the current setting, relative to the best gradients or new local steps.

    Args:
        worth: new local steps count as equal to gradients at this share of their cost.
    """
    timing = table[current]
    if current == EXACT and keeps_exact(timing, forecast.waiting):
        return 1.0
    own_s = _cost(current, timing.pace_s, forecast)
    trusts_forecast = forecast.is_link_faster or not current.period
    gradients_s = _gradient_rival(table, forecast, untimed=trusts_forecast)
    if current.period:
        return own_s / gradients_s
    # The search for local steps takes milliseconds, so it is left out if none could win.
    local_s = _cost(Setting(SHORTEST_PERIOD), forecast.costs.step_s, forecast)
    if local_s < worth * own_s:
        _, local_s = _local_rival(table, timing.pace_s, forecast)
    return own_s / min(gradients_s, local_s / worth)


def repays_leaving(
    table: Table, local: Setting, pace_s: float, forecast: Forecast, *, timed: bool = True
) -> bool:
    """Whether gradients are worth ending local steps that have this pace.

    At their best they must win by the margin. In as much time as the job has run, they must also
    save the time of the switch, and of the switch back in case they lose their trial.

    Args:
        timed: whether the gradients in the table count, besides the forecast for the others.
    """
    costs = forecast.costs
    local_s = _cost(local, pace_s, forecast)
    rival_s = partial(_gradient_rival, table, untimed=forecast.is_link_faster, timed=timed)
    if local_s <= MARGIN * rival_s(forecast):
        return False
    if not forecast.expects_overlap:
        # At best, longer steps hide the whole transfer, so every slowdown would promise a gain.
        forecast = replace(forecast, costs=replace(costs, overlap=0.0))
    saved_s = forecast.elapsed_s * (1 - rival_s(forecast) / local_s)
    return saved_s >= _SWITCH_MEANS * costs.round_s(None, forecast.trainee.value_bytes)


def gain_of_local_steps(table: Table, current: Setting, forecast: Forecast) -> float:
    """How many times as fast as these gradients local steps would probably be, if allowed."""
    allowing = replace(forecast, trainee=replace(forecast.trainee, synchronous=False))
    pace_s = table[current].pace_s
    return _cost(current, pace_s, forecast) / _local_rival(table, pace_s, allowing)[1]


def has_milder_rounds(current: Setting, forecast: Forecast) -> bool:
    """Whether the forecast allows a much shorter period than these local steps have."""
    expected = _local_steps(forecast, current) or current
    return CHANGE * expected.severity < current.severity


def _gradient_rival(
    table: Table, forecast: Forecast, *, untimed: bool, timed: bool = True
) -> float:
    """The least cost among the untimed gradients, the timed ones, or both."""
    costs = (
        _cost(setting, pace_s, forecast)
        for setting, pace_s in _paces_of_gradients(table, forecast).items()
        if (timed if setting in table else untimed)
    )
    return min(costs, default=math.inf)


def _local_rival(table: Table, pace_s: float, forecast: Forecast) -> tuple[Setting | None, float]:
    """The local steps that may replace gradients with this pace, and their cost."""
    costs = forecast.costs
    trainee = forecast.trainee
    is_too_risky = trainee.untested and pace_s <= 2 * costs.step_s + forecast.rare_s
    if not trainee.may_take_local_steps or is_too_risky or not (local := _local_steps(forecast)):
        return None, math.inf
    local_s = costs.step_s + rule.wait_s(local, costs, trainee)
    for setting, timing in table.items():
        if timing.has_rounds and setting not in forecast.unfit:
            local = setting
            local_s = _pace_now(timing, forecast)
    return local, _cost(local, local_s, forecast)


def _cost(setting: Setting, pace_s: float, forecast: Forecast) -> float:
    return (pace_s + forecast.rare_s) / efficiency(setting, forecast.trainee.workers)


def _pace_now(timing: Timing, forecast: Forecast) -> float:
    """Steps may have become longer since a trial, but that does not shorten its wait."""
    return max(timing.pace_s, forecast.costs.step_s + timing.wait_s)


def _averages(exact: Timing, forecast: Forecast) -> float:
    """The wait for exact gradients, relative to one probed average."""
    return exact.wait_s / max(1e-9, forecast.costs.gradients_s(None, forecast.trainee.value_bytes))


def _paces_of_gradients(table: Table, forecast: Forecast) -> dict[Setting, float]:
    """The seconds per step of those that are timed, or worth a trial."""
    costs = forecast.costs
    trainee = forecast.trainee
    timed = {
        setting: _pace_now(timing, forecast)
        for setting, timing in table.items()
        if setting.period is None
    }
    if EXACT in table:
        # A step may have several averages.
        costs = replace(costs, averages=_averages(table[EXACT], forecast))
    waits = {setting.bits: pace_s - costs.step_s for setting, pace_s in timed.items()}
    costs = costs.with_waits({bits: max(wait_s, 1e-9) for bits, wait_s in waits.items() if bits})
    untimed = [Setting(bits=bits) for bits in rule.bits_of_gradients(costs, trainee)]
    untimed = [setting for setting in untimed if setting not in forecast.unfit]
    if Setting(bits=4) in untimed and rule.exchanged_bytes(trainee, 4) < 8.25 / 8:
        untimed = [setting for setting in untimed if setting.bits != 8]
    paces = {setting: costs.step_s + rule.wait_s(setting, costs, trainee) for setting in untimed}
    return {
        setting: pace_s
        for setting, pace_s in (paces | timed).items()
        if setting not in forecast.unfit
    }


def _after_local_steps(table: Table, current: Setting, forecast: Forecast) -> Setting:
    """They stay, perhaps with other rounds, unless gradients repay the switches."""
    timing = table[current]
    local = _better_rounds(table, current, forecast)
    is_judged = timing.is_complete and local == current
    if not is_judged:
        # Leaving sends the model and the optimizer's state, so an early end needs more evidence.
        forecast = replace(forecast, costs=replace(forecast.costs, overlap=0.0))
    pace_s = timing.pace_s if is_judged else timing.bare_s
    if not repays_leaving(table, local, pace_s, forecast, timed=is_judged):
        return local
    gradients = replace(forecast, trainee=replace(forecast.trainee, synchronous=True))
    return next_setting(table, None, gradients)


def _better_rounds(table: Table, current: Setting, forecast: Forecast) -> Setting:
    """Longer periods if the clock demands them; otherwise those for the timed step."""
    assert current.period is not None
    timing = table[current]
    earlier = [
        other
        for setting, other in table.items()
        if setting.period and setting != current and other.has_rounds
    ]
    expected = _local_steps(forecast, current) or current
    has_opponent = current.outer_momentum > 0 and forecast.trainee.inner == "other"
    has_other_hosts = expected.direct != current.direct
    if has_opponent or has_other_hosts:
        return expected

    if not timing.has_rounds:
        milder, severer = sorted([expected.severity, current.severity])
        return expected if severer > CHANGE * milder and not earlier else current

    at_most = rule.with_late_rounds(forecast.costs, forecast.trainee, current, timing.wait_s)
    by_clock = replace(forecast, costs=at_most)
    if timing.wait_share > forecast.waiting:
        # A wait that longer periods have not shortened has another cause.
        if any(other.wait_s < MARGIN * timing.wait_s for other in earlier):
            return current
        return _local_steps(by_clock, current, 2 * current.period) or current

    if at_most.round_factor < 1:
        expected = _local_steps(by_clock, current) or current
    is_milder = CHANGE * expected.severity < current.severity
    is_better = MARGIN * _cost(expected, 1, forecast) < _cost(current, 1, forecast)
    return expected if (is_milder or is_better) and not earlier else current


def _local_steps(
    forecast: Forecast, current: Setting | None = None, shortest: int = 1
) -> Setting | None:
    """The mildest that should wait little enough, and fit into memory."""
    variants = (
        keeping_speed(variant, current, forecast.trainee)
        for variant in _variants(forecast, current, shortest)
    )
    return next((each for each in variants if each not in forecast.unfit), None)


def _variants(forecast: Forecast, current: Setting | None, shortest: int) -> Iterator[Setting]:
    """Local steps from the best to those that need the least memory."""
    arguments = forecast.costs, forecast.trainee, forecast.waiting
    best_local = partial(rule.best_local, *arguments, shortest=shortest)
    in_background = partial(best_local, may_block=False)
    best = in_background()
    if current is not None:
        # With the same fragments, a switch sends nothing and keeps the outer momentum.
        similar = in_background(fragments=[current.fragments])
        if similar.severity <= CHANGE * best.severity:
            yield similar
    yield best
    for factor in (2, 4, 8):
        yield in_background(fragments=[factor * best.fragments])
    for factor in (1, 8):
        yield best_local(fragments=[factor * best.fragments], in_background=False)
