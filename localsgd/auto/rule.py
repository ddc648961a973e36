"""The rule by which ``AutoSGD`` and ``localsgd plan`` choose how to synchronize.

Exact gradients stay while workers wait for at most a given share of the time. Beyond that, it takes
the setting with the least expected time to the loss, (step + waiting) / efficiency, among:

1. gradients in 8, 4 or 2 bits, which leave the program's training as it is;
2. local steps with compressed rounds, which must promise a tenth less. Their period is the shortest
   that waits for that share, and rounds run in the background if that allows a shorter one.

A step of delay costs about as much loss as three more steps in the period, and each fragment's
rounds take processor time. So the rule minimizes ``period + 3 · delay + fragments``, plus a penalty
for 1 bit.

With local steps, outer momentum and the inner optimizer's numbers follow from the number of workers
and the kind of that optimizer, within limits that keep a stable training stable.
``make bench-loss`` and ``make bench-tasks`` measure what they cost (docs/loss.md).
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, TypeAlias

from localsgd.auto.efficiency import efficiency
from localsgd.auto.setting import Setting, lowered

# "optax" stands for its Adam and Muon, of which only the rate can be changed.
Inner: TypeAlias = Literal["adam", "muon", "optax", "sgd", "other"]

# Local steps change the program, so they may take at most this share of the time of gradients.
WORTH_A_CHANGE = 0.9
# Shorter periods bear almost no outer momentum, and so do not lower the loss.
SHORTEST_PERIOD = 8
USUAL_MOMENTUM = 0.9
# Blocking rounds have no mixing, so without the margin of Adam's noise they need this period.
_SHORTEST_BLOCKING_PERIOD = 11
# A higher momentum fades more slowly, and lengthens these periods up to this many times.
_MOST_STRETCH = 16
# Every further fragment costs a latency; together these may take this share of a period.
_MOST_LATENCY = 0.25
# Outer momentum oscillates if results arrive later than this part of a period.
PERIOD_IN_DELAYS = 4
# Up to here, 1 bit from every host to all others is less than 2 bits to owners and back.
_MOST_DIRECT_HOSTS = 3
# Outer momentum multiplies the progress by this times √workers. Inner and outer momentum together
# oscillate, so Adam and SGD, whose own can be lowered to ``BETA1``, take the most.
_GAINS = {"adam": 2.0, "sgd": 1.4, "muon": 1.0, "optax": 1.0}
BETA1 = 0.5
# Below this period, two workers gain too little from changes of any optimizer but SGD.
_PERIOD_OF_CHANGES = 16
# The rate is only lowered if stable outer momentum restores this share of the progress.
_LEAST_SPEED = 0.85
# The coefficients of ``_stabilized``, for outer momentum and for the share of a delayed round that
# workers apply. tests/auto/test_auto_stability.py computes what they bear.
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


@dataclass(frozen=True)
class Costs:
    """What steps and communication take, in seconds.

    Attributes:
        step_s: a step without communication.
        exact_s: an exact average of the whole model.
        compressed_s: a round of the whole model in ``fewest_bits``; None on one host, where nothing
            is compressed.
        latency_s: a round of very few values.
        averages: how often a synchronous step waits for an average: more than once with several
            backward passes outside of ``no_sync``, less if it overlaps the pass.
        direct_s: an exact average over the devices' own link, which only exact gradients take.
        copy_s: copying the model from a device to the host and back, which all else needs.
        state_s, buffers_s: an exact average of the optimizer state that rounds carry, and of the
            buffers. Training waits for both.
        int8_wait_s, int4_wait_s, int2_wait_s: how long steps with gradients in so many bits have
            waited; 0 if none were timed.
        round_factor: how many times as long as predicted real rounds have taken.
        handling_s: the training thread's own work for the rounds of a period.
        reserve: for all that varies or is not timed. Rounds are planned to be longer by this share,
            at most of a step, and local steps to wait less by it.
        copy_share: the share of the model that a rank copies in a compressed round.
        overlap: the share of a step behind which gradients in 4 or 2 bits may be sent.
    """

    step_s: float
    exact_s: float
    compressed_s: float | None = None
    latency_s: float = 0.0
    averages: float = 1.0
    direct_s: float | None = None
    copy_s: float = 0.0
    state_s: float = 0.0
    buffers_s: float = 0.0
    int8_wait_s: float = 0.0
    round_factor: float = 1.0
    handling_s: float = 0.0
    reserve: float = 0.0
    copy_share: float = 1.0
    int4_wait_s: float = 0.0
    int2_wait_s: float = 0.0
    overlap: float = 0.0

    @property
    def waits(self) -> dict[int, float]:
        """By bits, how long the compressed gradients have waited that were timed."""
        waits = {8: self.int8_wait_s, 4: self.int4_wait_s, 2: self.int2_wait_s}
        return {bits: wait_s for bits, wait_s in waits.items() if wait_s}

    def with_waits(self, waits: Mapping[int, float]) -> Costs:
        int8_s, int4_s, int2_s = (waits.get(bits, 0.0) for bits in (8, 4, 2))
        return replace(self, int8_wait_s=int8_s, int4_wait_s=int4_s, int2_wait_s=int2_s)

    def times(self, load: float) -> Costs:
        """The costs on a link that carries so many times the bytes of this model."""
        if load == 1:
            return self
        exact_s = self.latency_s + load * (self.exact_s - self.latency_s)
        compressed_s, direct_s = (it and load * it for it in (self.compressed_s, self.direct_s))
        found = replace(self, exact_s=exact_s, compressed_s=compressed_s, direct_s=direct_s)
        return replace(found, copy_s=load * self.copy_s, buffers_s=load * self.buffers_s)

    def gradients_s(self, bits: int | None, value_bytes: float) -> float:
        """How long a step waits for an all-reduce of its gradients."""
        if bits is None:
            exact_s = self.round_s(None, value_bytes) if self.direct_s is None else self.direct_s
            return self.averages * exact_s
        averages = self.averages if self.direct_s is None else max(1.0, self.averages)
        # The backward pass can hide the link, but not the codec's processor time.
        least_s = max(self.compressed_s or 0.0, self.int8_wait_s)
        return max(least_s, averages * self.round_s(bits, value_bytes))

    def round_s(self, bits: int | None, value_bytes: float, *, copies: float = 1.0) -> float:
        """The time to average the whole model, whose exact values have ``value_bytes`` each.

        Args:
            copies: how many times the values of an ordinary average are sent.
        """
        if bits is None or self.compressed_s is None:
            return self.copy_s + self.exact_s
        # Every 256 values have scales of up to 8 bytes, in 1 bit of 4.
        sent_bytes = copies * (bits + min(bits, 2) / 8) / 8
        sending_s = (self.exact_s - self.latency_s) * sent_bytes / value_bytes
        # On a fast link the codec is the limit, which takes about as long for any number of bits.
        return self.copy_s + max(self.latency_s + sending_s, self.compressed_s)


@dataclass(frozen=True)
class Trainee:
    """What the rule knows of model and optimizer.

    Attributes:
        inner: the kind of the inner optimizer.
        value_bytes: the mean size of a parameter's values.
        largest: the share of the largest array in the model, which no fragment can divide.
        has_gradients: whether gradients can be averaged; otherwise parameters are, in every step.
        workers: how many replicas take local steps; workers that average gradients count as one.
        hosts: their number; None if it is unknown.
        has_levels: whether the workers of a host average their gradients in local steps.
        momentum: the highest of the inner optimizer.
        has_fixed_momentum: whether a setting cannot lower that, although the kind would allow it.
        has_sgd: whether one of several optimizers is SGD, whatever their kind is together.
        has_mixed_groups: whether parameters that rounds do not share have their rate in common with
            others. Outer momentum cannot make up for changes of their steps.
        exact_share: the share of the values that stay exact in gradients of 4 or 2 bits.
        synchronous: whether local steps are ruled out.
        untested: the name of an optimizer with which local steps were not tested; empty for none.
    """

    inner: Inner = "adam"
    value_bytes: float = 4
    largest: float = 0.0
    has_gradients: bool = True
    workers: int = 4
    hosts: int | None = None
    has_levels: bool = False
    momentum: float = USUAL_MOMENTUM
    has_fixed_momentum: bool = False
    has_mixed_groups: bool = False
    has_sgd: bool = False
    exact_share: float = 0.0
    synchronous: bool = False
    untested: str = ""

    def among(self, workers: int, hosts: int) -> Trainee:
        """This trainee in a job of this size."""
        return replace(self, workers=hosts if self.has_levels else workers, hosts=hosts)


def choose(
    costs: Costs,
    trainee: Trainee,
    waiting: float,
    *,
    fragments: Sequence[int] = (1, 2, 4, 8),
    in_background: bool = True,
) -> Setting:
    """The setting with the least expected time to the loss.

    Args:
        waiting: the share of the time that exact gradients, and rounds, may make workers wait.
        fragments, in_background: the numbers of fragments to try, and whether to try a delay.

    >>> print(choose(Costs(step_s=1, exact_s=0.05, compressed_s=0.01), Trainee(), 0.1))
    dict()
    >>> print(choose(Costs(step_s=1, exact_s=2, compressed_s=0.03), Trainee(), 0.1))
    dict(bits=2)
    >>> choose(Costs(step_s=1, exact_s=100, compressed_s=7, latency_s=0.4), Trainee(), 0.1).in_words
    'a round in 2 bits every 8 steps in the background'
    """
    gradients = best_gradients(costs, trainee, waiting)
    if trainee.synchronous or wait_s(Setting(), costs, trainee) <= _allowed_s(costs, waiting):
        return gradients
    if trainee.untested and wait_s(gradients, costs, trainee) <= costs.step_s:
        return gradients
    local = best_local(costs, trainee, waiting, fragments=fragments, in_background=in_background)
    limit_s = WORTH_A_CHANGE * time_to_loss(gradients, costs, trainee)
    return local if time_to_loss(local, costs, trainee) <= limit_s else gradients


def time_to_loss(setting: Setting, costs: Costs, trainee: Trainee) -> float:
    """The seconds in which a setting is expected to make the progress of one step of DDP."""
    return (costs.step_s + wait_s(setting, costs, trainee)) / efficiency(setting, trainee.workers)


def wait_s(setting: Setting, costs: Costs, trainee: Trainee) -> float:
    """How long a step waits on average: as it was timed, or else by the probes."""
    bits = setting.bits
    if setting.period is not None:
        fragment_s = _fragment_s(replace(costs, reserve=0.0), trainee, bits, setting.fragments)
        return _exposed_s(costs, fragment_s, setting.fragments, setting.delay) / setting.period
    if bits in costs.waits:
        return costs.waits[bits]
    if bits is None or bits == 8:
        return costs.gradients_s(bits, trainee.value_bytes)
    hidden_s = costs.overlap * costs.step_s
    other = 2 if bits == 4 else 4
    if other in costs.waits:
        # Both have the same codec and overlap, so only their bytes differ.
        hidden_s = _exchange_s(costs, trainee, other) - costs.waits[other]
    return max(0.0, _exchange_s(costs, trainee, bits) - hidden_s)


def best_gradients(costs: Costs, trainee: Trainee, waiting: float) -> Setting:
    """Exact ones if they wait little enough; otherwise those with the least time to the loss."""
    can_compress = costs.compressed_s is not None and trainee.has_gradients
    if not can_compress or wait_s(Setting(), costs, trainee) <= _allowed_s(costs, waiting):
        return Setting()
    # With many hosts, or hardly any matrices, they save too little for a trial.
    most_bytes = 0.75 * trainee.value_bytes
    fewer_bits = (bits for bits in (4, 2) if _exchanged_bytes(trainee, bits) < most_bytes)
    settings = (Setting(bits=bits) for bits in (None, 8, *fewer_bits))
    return min(settings, key=lambda setting: time_to_loss(setting, costs, trainee))


def _allowed_s(costs: Costs, waiting: float) -> float:
    return costs.step_s * waiting / (1 - waiting)


def _exchanged_bytes(trainee: Trainee, bits: int) -> float:
    """For a value in 4 or 2 bits, in an all-reduce with as much traffic: each host sends to all."""
    value_bytes = trainee.exact_share * trainee.value_bytes + (1 - trainee.exact_share) * bits / 8
    return value_bytes * (trainee.hosts or 2) / 2


def _exchange_s(costs: Costs, trainee: Trainee, bits: int) -> float:
    """How long the link takes for a step's gradients in 4 or 2 bits."""
    share = _exchanged_bytes(trainee, bits) / trainee.value_bytes
    # They make one trip, where a round makes two.
    once_s = costs.latency_s / 2 + share * max(0.0, costs.exact_s - costs.latency_s)
    return max(1, math.floor(costs.averages)) * once_s


def best_local(
    costs: Costs,
    trainee: Trainee,
    waiting: float,
    *,
    fragments: Sequence[int] = (1, 2, 4, 8),
    in_background: bool = True,
) -> Setting:
    """The mildest local steps that wait little enough; the arguments are those of ``choose``."""
    allowed_s = _allowed_s(costs, waiting)
    compresses = costs.compressed_s is not None
    planned_s = (1 - costs.reserve) * allowed_s
    found = (
        setting
        for bits in (_bits_of_rounds(trainee) if compresses else (None,))
        for setting in _local_settings(costs, trainee, planned_s, bits, fragments)
        if in_background or not setting.delay
    )
    best = min(found, key=lambda setting: (setting.severity, setting.fragments))
    # Buffers may take half of the time that workers may wait.
    buffer_period = max(best.buffer_period, math.ceil(2 * costs.buffers_s / allowed_s))
    best = replace(best, short_flush=compresses, buffer_period=buffer_period)
    return _with_numbers(best, trainee)


def slow_link(trainee: Trainee) -> Costs:
    """Costs for which the rule chooses a round every 8 steps, with a delay of 2."""
    steps_per_byte = 12.5 if min(_bits_of_rounds(trainee)) == 4 else 25
    return Costs(1, steps_per_byte * trainee.value_bytes, compressed_s=7, latency_s=0.1)


def still_suits(
    setting: Setting, costs: Costs, trainee: Trainee, waiting: float, margin: float
) -> bool:
    """Whether the rule chooses about this setting for steps up to ``margin`` times off."""
    mildest, severest = (
        choose(replace(costs, step_s=factor * costs.step_s), trainee, waiting).severity
        for factor in (margin, 1 / margin)
    )
    is_harmful = trainee.inner == "other" and setting.outer_momentum > 0
    return mildest <= setting.severity <= severest and not is_harmful


def rounds_s(setting: Setting, costs: Costs, trainee: Trainee) -> float:
    """How long the rounds of a period should take together, by the probes."""
    return setting.fragments * costs.latency_s + _sending_s(costs, trainee, setting.bits)


def excess_s(setting: Setting, costs: Costs, trainee: Trainee, waiting: float) -> float:
    """By how much a local step waits longer than it may, if half of the reserve is to remain."""
    costs = replace(costs, reserve=costs.reserve / 2)
    fragment_s = _fragment_s(costs, trainee, setting.bits, setting.fragments)
    exposed_s = _exposed_s(costs, fragment_s, setting.fragments, setting.delay)
    allowed_s = (1 - costs.reserve) * costs.step_s * waiting / (1 - waiting)
    return exposed_s / (setting.period or 1) - allowed_s


def _sending_s(costs: Costs, trainee: Trainee, bits: int | None) -> float:
    """A round of the whole model without its latency."""
    copies = (trainee.hosts or 2) / 2 if bits is not None and _is_direct(trainee.hosts) else 1
    if bits is not None:
        costs = replace(costs, copy_s=costs.copy_share * costs.copy_s)
    return max(0.0, costs.round_s(bits, trainee.value_bytes, copies=copies) - costs.latency_s)


def _fragment_s(costs: Costs, trainee: Trainee, bits: int | None, fragments: int) -> float:
    """The round of the largest fragment."""
    sending_s = _sending_s(costs, trainee, bits) * max(1 / fragments, trainee.largest)
    usual_s = costs.round_factor * (costs.latency_s + sending_s)
    return usual_s + costs.reserve * min(usual_s, costs.step_s)


def _exposed_s(costs: Costs, fragment_s: float, fragments: int, delay: int) -> float:
    """How long training waits in a period."""
    late_s = max(0.0, fragment_s - delay * costs.step_s)
    return costs.state_s + costs.handling_s + fragments * late_s


def _local_settings(
    costs: Costs, trainee: Trainee, allowed_s: float, bits: int | None, counts: Sequence[int]
) -> Iterator[Setting]:
    """For some numbers of fragments and delays, the shortest period that waits little enough."""
    step_s, is_direct = costs.step_s, bits is not None and _is_direct(trainee.hosts)
    for fragments in counts:
        fragment_s = _fragment_s(costs, trainee, bits, fragments)
        for delay in sorted({0, math.floor(fragment_s / step_s), math.ceil(fragment_s / step_s)}):
            exposed_s = _exposed_s(costs, fragment_s, fragments, delay)
            # The rounds of the fragments share the link, so each ends before the next starts.
            in_turn = max(fragments, max(fragments, PERIOD_IN_DELAYS) * delay)
            for_latency = (fragments - 1) * costs.latency_s / (_MOST_LATENCY * step_s)
            shortest = _shortest_period(trainee, delay)
            period = math.ceil(max(shortest, in_turn, for_latency, exposed_s / allowed_s))
            yield Setting(period, bits, fragments, delay, direct=is_direct)


def _bits_of_rounds(trainee: Trainee) -> tuple[int, ...]:
    """The compressions to consider, from the mildest.

    SGD moves some weights far less than their neighbors, and 1 or 2 bits give both about
    the same change. A pretrained ResNet with frozen BatchNorm then ends in NaN.
    """
    if trainee.inner == "sgd" or trainee.has_sgd:
        return 8, 4
    return 8, 2, fewest_bits(trainee.hosts)


def _shortest_period(trainee: Trainee, delay: int) -> int:
    """That in which the inner momentum fades enough for stable rounds."""
    if trainee.momentum <= BETA1:
        return SHORTEST_PERIOD
    has_margin = bool(delay) or trainee.inner not in ("sgd", "other")
    usual = SHORTEST_PERIOD if has_margin else _SHORTEST_BLOCKING_PERIOD
    return math.ceil(usual * min(_stretch(trainee.momentum), _MOST_STRETCH))


def _stretch(momentum: float) -> float:
    """How many times as long as the usual one a momentum takes to fade; at least 1."""
    return math.log(USUAL_MOMENTUM) / math.log(max(momentum, USUAL_MOMENTUM))


def with_momentum(
    setting: Setting, inner: Inner, *, workers: int = 4, momentum: float = USUAL_MOMENTUM
) -> Setting:
    """The setting with the outer momentum, and the changes of the inner optimizer, that suit it.

    It is ``cautious``, since the kind does not show an Adam with the low beta1 of a GAN.

    Args:
        momentum: that of the inner optimizer.

    >>> found = with_momentum(Setting(8, 2), "adam", workers=16)
    >>> found.outer_momentum, found.lr_factor, found.decay_factor
    (0.875, 0.397, 0.25)
    """
    found = _with_numbers(setting, Trainee(inner, workers=workers, momentum=momentum))
    return found if found == setting else replace(found, cautious=True)


def with_full_rate(setting: Setting, trainee: Trainee) -> Setting:
    """Such rounds, with the best numbers that keep the program's learning rate.

    Longer steps need a higher momentum, and so more mixing, with which workers stay apart. The
    period grows, at most to twice its length, until they apply two thirds of a round.
    """
    assert setting.period is not None
    for period in range(setting.period, 2 * setting.period + 1):
        changed = _with_numbers(replace(setting.plain, period=period), trainee, keeps_rate=True)
        if changed.mixing <= max(setting.mixing, 1 / 3):
            break
    return changed


def _with_numbers(setting: Setting, trainee: Trainee, *, keeps_rate: bool = False) -> Setting:
    """The best numbers, as far as they are stable and worth a change of the inner optimizer."""
    if setting.period is None:
        return setting
    best = with_best_numbers(setting, trainee.inner, trainee.workers)
    full_rate = _at_full_rate(best)
    gains_little = trainee.workers <= 2 and setting.period < _PERIOD_OF_CHANGES
    # After a longer delay, the program's own momentum needs much mixing.
    gains_little &= trainee.inner != "sgd" and setting.delay <= 1
    if not (gains_little or trainee.has_mixed_groups or trainee.inner == "other"):
        wanted = full_rate if keeps_rate or trainee.value_bytes < _HALF_PRECISION_BYTES else best
        changed = _stabilized(wanted, trainee)
        if _speed(changed) >= _LEAST_SPEED:
            return replace(changed, compensated=True)
    outer_only = replace(
        setting,
        outer_momentum=full_rate.outer_momentum,
        outer_ramp=full_rate.outer_ramp,
        moment_period=best.moment_period,
    )
    return _stabilized(outer_only, trainee)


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


def _at_full_rate(setting: Setting) -> Setting:
    """The setting with the program's rate, and so much less outer momentum that it moves as fast.

    Fine-tuning steps are near the rounding step of 16-bit parameters, so smaller ones would vanish.
    """
    momentum = max(0.0, 1 - (1 - setting.outer_momentum) / setting.lr_factor)
    return replace(setting, outer_momentum=round(momentum, 3), lr_factor=1.0, lr_recovery=0.0)


def caution(setting: Setting, workers: int, momentum: float = USUAL_MOMENTUM) -> str | None:
    """A warning if training may diverge, or would lose most of its computation."""
    if setting.period and setting.period < SHORTEST_PERIOD * _stretch(momentum):
        return (
            f"with a momentum of {momentum:g} and {setting.in_words}, training may diverge "
            "at a far lower learning rate than with DDP. A momentum of at most 0.99 avoids that."
        )
    steps = _ROUNDS_PER_WORKER * workers * (setting.period or 0)
    if workers < _MANY_WORKERS or steps < _SHORT_TRAINING:
        return None
    return (
        f"with {workers} workers and a round every {setting.period} steps, a training of fewer "
        f"than {steps:,} steps probably needs more than twice the steps of DDP for the same loss. "
        "Fewer hosts, a faster link, and larger batches or gradient accumulation all help."
    )


def fewest_bits(hosts: int | None) -> int:
    """The strongest compression that the rule uses between so many hosts."""
    return 1 if _is_direct(hosts) else 2


def _is_direct(hosts: int | None) -> bool:
    return hosts is not None and 1 < hosts <= _MOST_DIRECT_HOSTS
