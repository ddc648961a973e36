"""The rule by which ``AutoSGD`` and ``localsgd plan`` choose how to synchronize.

It takes the mildest setting with which workers wait for at most a given share of the time:

1. exact gradients in every step, as DDP;
2. gradients in 8 bits, which has no measurable effect on the loss;
3. local steps with compressed rounds, which run in the background if that allows a shorter period.

A step of delay costs about as much loss as three more steps in the period, and each fragment's
rounds take processor time. So the rule minimizes ``period + 3 · delay + fragments``.
``make bench-tuning`` measures the loss of the settings.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Literal, TypeAlias

from localsgd.auto.setting import Setting

Inner: TypeAlias = Literal["adam", "muon", "other"]

# Local steps cost some loss and processor time, so a small saving is not worth them.
_TOLERANCE_OF_GRADIENTS = 2
# Shorter periods do not lower the loss, and each round takes processor time that no probe shows.
_SHORTEST_PERIOD = 8
# Every further fragment costs a latency; together these may take this share of a period.
_MOST_LATENCY = 0.25
# Outer momentum oscillates if results arrive later than this part of a period.
_PERIOD_IN_DELAYS = 4


@dataclass(frozen=True)
class Costs:
    """What steps and communication take, in seconds.

    Attributes:
        step_s: a step without communication.
        exact_s: an exact average of the whole model.
        compressed_s: a round of the whole model in 2 bits; None on one host, where nothing is
            compressed.
        latency_s: a round of very few values.
        averages: how often a synchronous step waits for an average: more than once with several
            backward passes outside of ``no_sync``, less if it overlaps the pass.
        direct_s: an exact average over the devices' own link, which only exact gradients take.
        copy_s: copying the model from a device to the host and back, which all else needs.
        state_s, buffers_s: an exact average of the optimizer state that rounds carry, and of the
            buffers. Training waits for both.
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

    def gradients_s(self, bits: int | None, value_bytes: float) -> float:
        """How long a synchronous step waits."""
        if self.direct_s is None:
            return self.averages * self.round_s(bits, value_bytes)
        if bits is None:
            return self.averages * self.direct_s
        return max(1.0, self.averages) * self.round_s(bits, value_bytes)

    def round_s(self, bits: int | None, value_bytes: float) -> float:
        """The time to average the whole model, whose exact values have ``value_bytes`` each."""
        if bits is None or self.compressed_s is None:
            return self.copy_s + self.exact_s
        # Every 256 values have scales of about 8 bytes.
        sending_s = (self.exact_s - self.latency_s) * (bits + 0.25) / 8 / value_bytes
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
    """

    inner: Inner = "adam"
    value_bytes: float = 4
    largest: float = 0.0
    has_gradients: bool = True


def choose(costs: Costs, trainee: Trainee, waiting: float) -> Setting:
    """The mildest setting with which workers wait for at most the share ``waiting`` of the time.

    >>> print(choose(Costs(step_s=1, exact_s=0.05, compressed_s=0.01), Trainee(), 0.1))
    dict()
    >>> print(choose(Costs(step_s=1, exact_s=0.4, compressed_s=0.03), Trainee(), 0.1))
    dict(bits=8)
    >>> choose(Costs(step_s=1, exact_s=100, compressed_s=7, latency_s=0.4), Trainee(), 0.1).in_words
    'a round in 2 bits every 8 steps in the background'
    """
    allowed_s = costs.step_s * waiting / (1 - waiting)
    compresses = costs.compressed_s is not None
    of_gradients = {
        bits: costs.gradients_s(bits, trainee.value_bytes)
        for bits in ((None, 8) if compresses and trainee.has_gradients else (None,))
    }
    for limit_s in (allowed_s, _TOLERANCE_OF_GRADIENTS * allowed_s):
        for bits, wait_s in of_gradients.items():
            if wait_s <= limit_s:
                return Setting(bits=bits)
    found = (
        setting
        for bits in ((8, 2) if compresses else (None,))
        for setting in _local_settings(costs, trainee, allowed_s, bits)
    )
    best = min(found, key=lambda setting: (setting.severity, setting.fragments))
    # Buffers may take half of the time that workers may wait.
    buffer_period = max(best.buffer_period, math.ceil(2 * costs.buffers_s / allowed_s))
    best = replace(best, short_flush=compresses, buffer_period=buffer_period)
    return with_momentum(best, trainee.inner)


def still_suits(
    setting: Setting, costs: Costs, trainee: Trainee, waiting: float, margin: float
) -> bool:
    """Whether the rule chooses about this setting for steps up to ``margin`` times off."""
    mildest, severest = (
        choose(replace(costs, step_s=factor * costs.step_s), trainee, waiting).severity
        for factor in (margin, 1 / margin)
    )
    return mildest <= setting.severity <= severest


def _local_settings(
    costs: Costs, trainee: Trainee, allowed_s: float, bits: int | None
) -> Iterator[Setting]:
    """For some numbers of fragments and delays, the shortest period that waits little enough."""
    step_s = costs.step_s
    sending_s = max(0.0, costs.round_s(bits, trainee.value_bytes) - costs.latency_s)
    for fragments in (1, 2, 4, 8):
        fragment_s = costs.latency_s + sending_s * max(1 / fragments, trainee.largest)
        for delay in sorted({0, math.floor(fragment_s / step_s), math.ceil(fragment_s / step_s)}):
            exposed_s = costs.state_s + fragments * max(0.0, fragment_s - delay * step_s)
            # The rounds of the fragments share the link, so each ends before the next starts.
            in_turn = max(fragments, max(fragments, _PERIOD_IN_DELAYS) * delay)
            for_latency = (fragments - 1) * costs.latency_s / (_MOST_LATENCY * step_s)
            period = math.ceil(max(_SHORTEST_PERIOD, in_turn, for_latency, exposed_s / allowed_s))
            yield Setting(period, bits, fragments, delay)


def with_momentum(setting: Setting, inner: Inner) -> Setting:
    """The setting with the outer momentum that suits it.

    Adam and Muon normalize their steps, so noise moves each worker far and the mean little. Smaller
    local steps keep the workers close, and outer momentum restores the progress. With other
    optimizers the mean moves as fast as in synchronous training.
    """
    if inner == "other":
        return setting
    if inner == "muon":
        momentum = 0.6 if setting.severity > 24 else 0.4 if setting.delay else 0.5
        return replace(setting, outer_momentum=momentum, lr_factor=0.6)
    return replace(setting, outer_momentum=0.75, lr_factor=0.45, beta1=0.5)
