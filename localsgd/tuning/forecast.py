"""The forecast, by which ``localsgd plan`` chooses a setting, and ``AutoSGD`` those to try.

Exact gradients stay while workers wait for at most a given share of the time. Beyond that, it takes
the setting with the least expected time to the loss, (step + waiting) / efficiency, among:

1. gradients in 8, 4 or 2 bits, which leave the program's training as it is;
2. local steps with compressed rounds, which must promise a tenth less. Their period is the shortest
   that waits for that share, and rounds run in the background if that allows a shorter one.

A step of delay costs about as much loss as three more steps in the period, and each fragment's
rounds take processor time. So the rule minimizes ``period + 3 · delay + fragments``, plus a penalty
for 1 bit.

``local_numbers.py`` adds the outer momentum and the changes of the inner optimizer.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from localsgd.tuning.efficiency import efficiency
from localsgd.tuning.hyperparameters import (
    SHORTEST_PERIOD,
    USUAL_MOMENTUM,
    Inner,
    has_stable_period,
    shortest_period,
    with_numbers,
)
from localsgd.tuning.setting import Setting

# Local steps change the program, so they may take at most this share of the time of gradients.
WORTH_A_CHANGE = 0.9
# Every further fragment costs a latency; together these may take this share of a period.
_MOST_LATENCY = 0.25
# Outer momentum oscillates if results arrive later than this part of a period.
PERIOD_IN_DELAYS = 4
# Up to here, 1 bit from every host to all others is less than 2 bits to owners and back.
_MOST_DIRECT_HOSTS = 3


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
        codec_s: the least time that their codec adds to a step.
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
    codec_s: float = 0.0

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
        workers: how many replicas take local steps; workers that average gradients count as one.
        hosts: their number; None if it is unknown.
        has_levels: whether the workers of a host average their gradients in local steps.
        momentum: the highest of the inner optimizer.
        has_fixed_momentum: whether a setting cannot lower that, although the kind would allow it.
        has_sgd: whether one of several optimizers is SGD, whatever their kind is together.
        has_mixed_groups: whether parameters that rounds do not share have their rate in common with
            others. Outer momentum cannot make up for changes of their steps.
        exact_share: the share of the values that stay exact in gradients of 4 or 2 bits, and
            of their scales.
        synchronous: whether local steps are ruled out.
        untested: the name of an optimizer with which local steps were not tested; empty for none.
        needs_exact_gradients: whether the optimizer works with their differences, as L-BFGS does,
            or the ranks of a worker have copies of a parameter.
        has_safeguards: whether it has all those of PyTorch, with which two workers get a lower
            learning rate at a delay of 1, too.
    """

    inner: Inner = "adam"
    value_bytes: float = 4
    largest: float = 0.0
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
    needs_exact_gradients: bool = False
    has_safeguards: bool = False

    @property
    def may_take_local_steps(self) -> bool:
        """Not within one host, where they gain little, nor if they may diverge."""
        return not self.synchronous and self.hosts != 1 and has_stable_period(self.momentum)

    @property
    def least_bits(self) -> int | None:
        """The fewest bits that the tuner may give gradients; None if they must be exact.

        An unknown optimizer may work with their differences, which 4 or 2 bits would drown.
        """
        if self.needs_exact_gradients:
            return None
        return 8 if self.untested and self.inner == "other" else 2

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
    may_block: bool = True,
) -> Setting:
    """The setting with the least expected time to the loss.

    Args:
        waiting: the share of the time that exact gradients, and rounds, may make workers wait.
        fragments, in_background: the numbers of fragments to try, and whether to try a delay.
        may_block: whether to try rounds without a delay, too.

    >>> print(choose(Costs(step_s=1, exact_s=0.05, compressed_s=0.01), Trainee(), 0.1))
    dict()
    >>> print(choose(Costs(step_s=1, exact_s=2, compressed_s=0.03), Trainee(), 0.1))
    dict(bits=2)
    >>> choose(Costs(step_s=1, exact_s=100, compressed_s=7, latency_s=0.4), Trainee(), 0.1).in_words
    'a round in 2 bits every 8 steps in the background'
    """
    gradients = best_gradients(costs, trainee, waiting)
    if not trainee.may_take_local_steps:
        return gradients
    if wait_s(Setting(), costs, trainee) <= _allowed_s(costs, waiting):
        return gradients
    if trainee.untested and wait_s(gradients, costs, trainee) <= costs.step_s:
        return gradients
    local = best_local(
        costs,
        trainee,
        waiting,
        fragments=fragments,
        in_background=in_background,
        may_block=may_block,
    )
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
    return max(costs.codec_s, _exchange_s(costs, trainee, bits) - hidden_s)


def best_gradients(costs: Costs, trainee: Trainee, waiting: float) -> Setting:
    """Exact ones if they wait little enough; otherwise those with the least time to the loss."""
    if wait_s(Setting(), costs, trainee) <= _allowed_s(costs, waiting):
        return Setting()
    settings = (Setting(bits=bits) for bits in bits_of_gradients(costs, trainee))
    return min(settings, key=lambda setting: time_to_loss(setting, costs, trainee))


def bits_of_gradients(costs: Costs, trainee: Trainee) -> list[int | None]:
    """Those that the job can use; None stands for exact ones."""
    if costs.compressed_s is None or trainee.least_bits is None:
        return [None]
    if trainee.least_bits == 8:
        return [None, 8]
    # With many hosts, or hardly any matrices, they save too little for a trial.
    most_bytes = 0.75 * trainee.value_bytes
    return [None, 8, *(bits for bits in (4, 2) if exchanged_bytes(trainee, bits) < most_bytes)]


def _allowed_s(costs: Costs, waiting: float) -> float:
    return costs.step_s * waiting / (1 - waiting)


def exchanged_bytes(trainee: Trainee, bits: int) -> float:
    """For a value in 4 or 2 bits, in an all-reduce with as much traffic: each host sends to all."""
    value_bytes = trainee.exact_share * trainee.value_bytes + (1 - trainee.exact_share) * bits / 8
    return value_bytes * (trainee.hosts or 2) / 2


def _exchange_s(costs: Costs, trainee: Trainee, bits: int) -> float:
    """How long the link takes for a step's gradients in 4 or 2 bits."""
    share = exchanged_bytes(trainee, bits) / trainee.value_bytes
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
    may_block: bool = True,
    shortest: int = 1,
) -> Setting:
    """The mildest local steps that wait little enough, with at least the ``shortest`` period.

    The other arguments are those of ``choose`` and ``with_numbers``.
    """
    allowed_s = _allowed_s(costs, waiting)
    compresses = costs.compressed_s is not None
    planned_s = (1 - costs.reserve) * allowed_s
    widths = _bits_of_rounds(trainee) if compresses else (None,)
    if compresses and not may_block and _sending_s(costs, trainee, 8) > SHORTEST_PERIOD * planned_s:
        # Even in the background, 8 bits would take the processor and delay the program's messages.
        widths = widths[1:]
    found = (
        setting
        for bits in widths
        for setting in _local_settings(costs, trainee, planned_s, bits, fragments, shortest)
        if (in_background if setting.delay else may_block or not in_background)
    )
    best = min(found, key=lambda setting: (setting.severity, setting.fragments))
    # Buffers may take half of the time that workers may wait.
    buffer_period = max(best.buffer_period, math.ceil(2 * costs.buffers_s / allowed_s))
    best = replace(best, short_flush=compresses, buffer_period=buffer_period)
    return with_numbers(best, trainee)


def slow_link(trainee: Trainee) -> Costs:
    """Costs for which the rule chooses a round every 8 steps, with a delay of 2."""
    steps_per_byte = 12.5 if min(_bits_of_rounds(trainee)) == 4 else 25
    return Costs(1, steps_per_byte * trainee.value_bytes, compressed_s=7, latency_s=0.1)


def with_late_rounds(costs: Costs, trainee: Trainee, setting: Setting, waited_s: float) -> Costs:
    """The costs with rounds so long that each step of this setting waits for ``waited_s``."""
    assert setting.period is not None
    # Only the largest fragments are late.
    share = max(1 / setting.fragments, trainee.largest)
    real_s = setting.delay * costs.step_s + share * setting.period * waited_s
    expected_s = _fragment_s(replace(costs, reserve=0.0), trainee, setting.bits, setting.fragments)
    return replace(costs, round_factor=costs.round_factor * real_s / max(expected_s, 1e-9))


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
    costs: Costs,
    trainee: Trainee,
    allowed_s: float,
    bits: int | None,
    counts: Sequence[int],
    shortest: int,
) -> Iterator[Setting]:
    """For some numbers of fragments and delays, the shortest period that waits little enough."""
    step_s, is_direct = costs.step_s, bits is not None and _is_direct(trainee.hosts)
    for fragments in counts:
        fragment_s = _fragment_s(costs, trainee, bits, fragments)
        steps = fragment_s / step_s
        for delay in sorted({0, math.floor(steps), max(1, math.ceil(steps))}):
            exposed_s = _exposed_s(costs, fragment_s, fragments, delay)
            # The rounds of the fragments share the link, so each ends before the next starts.
            in_turn = max(fragments, max(fragments, PERIOD_IN_DELAYS) * delay)
            for_latency = (fragments - 1) * costs.latency_s / (_MOST_LATENCY * step_s)
            stable = shortest_period(trainee, delay)
            period = math.ceil(max(shortest, stable, in_turn, for_latency, exposed_s / allowed_s))
            yield Setting(period, bits, fragments, delay, direct=is_direct)


def _bits_of_rounds(trainee: Trainee) -> tuple[int, ...]:
    """The compressions to consider, from the mildest.

    SGD moves some weights far less than their neighbors, and 1 or 2 bits give both about
    the same change. A pretrained ResNet with frozen BatchNorm then ends in NaN.
    """
    if trainee.inner == "sgd" or trainee.has_sgd:
        return 8, 4
    return 8, 2, fewest_bits(trainee.hosts)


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
    trainee = Trainee(inner, workers=workers, momentum=momentum)
    found = with_numbers(setting, trainee)
    return found if found == setting else replace(found, cautious=True)


def fewest_bits(hosts: int | None) -> int:
    """The strongest compression that the rule uses between so many hosts."""
    return 1 if _is_direct(hosts) else 2


def _is_direct(hosts: int | None) -> bool:
    return hosts is not None and 1 < hosts <= _MOST_DIRECT_HOSTS
