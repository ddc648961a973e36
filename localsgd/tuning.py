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
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields, replace
from typing import Any, Literal, TypeAlias

from localsgd.checks import checked_count, checked_number, make_fields_plain
from localsgd.comm import Codec, codecs

Inner: TypeAlias = Literal["adam", "muon", "other"]

CODECS: Mapping[int, Codec] = {
    8: codecs.Int8(),
    4: codecs.E3M0(),
    2: codecs.TwoBit(),
    1: codecs.Sign(),
}
# Gradients have no error feedback, so small ones must not be rounded to zero.
_OF_GRADIENTS = codecs.E5M2()
# Local steps cost some loss and processor time, so a small saving is not worth them.
_TOLERANCE_OF_GRADIENTS = 2
# Shorter periods do not lower the loss, and each round takes processor time that no probe shows.
_SHORTEST_PERIOD = 8
# Every further fragment costs a latency; together these may take this share of a period.
_MOST_LATENCY = 0.25
# Outer momentum oscillates if results arrive later than this part of a period.
_PERIOD_IN_DELAYS = 4


@dataclass(frozen=True)
class Setting:
    """How workers synchronize; by default they average exact gradients in every step.

    Attributes:
        period: local steps per round; None averages gradients in every step instead.
        bits: per value that hosts send: 8, or with a period also 4, 2 or 1; None is exact.
        fragments: the number of parts of the model whose rounds take turns, at most ``period``.
        delay: the steps during which a round runs in the background, at most ``period``.
        outer_momentum: the Nesterov momentum of the outer step.
        lr_factor, beta1: a factor for the inner learning rate, and a limit for Adam's first beta.
            Outer momentum makes up for them, and the workers drift apart less.

    Raises:
        TypeError, ValueError: for a number out of range.
    """

    period: int | None = None
    bits: int | None = None
    fragments: int = 1
    delay: int = 0
    outer_momentum: float = 0.0
    lr_factor: float = 1.0
    beta1: float | None = None

    def __post_init__(self) -> None:
        make_fields_plain(self)
        if self.bits is not None and checked_count("bits", self.bits, at_least=1) not in CODECS:
            raise ValueError(f"bits must be 8, 4, 2, 1 or None, got {self.bits}")
        if self.period is None:
            if self.options() not in ({}, {"bits": 8}):
                raise ValueError(f"a setting without a period can only have bits=8, got {self}")
            return
        period = checked_count("period", self.period, at_least=1)
        checked_count("fragments", self.fragments, at_least=1, at_most=period)
        checked_count("delay", self.delay, at_least=0, at_most=period)
        checked_number("outer_momentum", self.outer_momentum, below=1)
        checked_number("lr_factor", self.lr_factor, above=0)
        if self.beta1 is not None:
            checked_number("beta1", self.beta1, below=1)

    @classmethod
    def of(cls, options: object) -> Setting:
        """The setting with these ``options``; raises TypeError or ValueError for invalid ones."""
        known = [field.name for field in fields(cls)]
        if not isinstance(options, Mapping) or not set(options) <= set(known):
            raise TypeError(f"a setting must be a dict with keys of {known}, got {options!r}")
        return cls(**options)

    def options(self) -> dict[str, Any]:
        """The attributes that differ from their defaults."""
        own = vars(self)
        return {it.name: own[it.name] for it in fields(self) if own[it.name] != it.default}

    @property
    def codec(self) -> Codec | None:
        if self.bits is None:
            return None
        return _OF_GRADIENTS if self.period is None else CODECS[self.bits]

    @property
    def severity(self) -> float:
        """Orders settings by how much they change training; exact gradients have the least."""
        if self.period is None:
            return bool(self.bits) / 4
        return self.period + 3 * self.delay + self.fragments - 1

    def __str__(self) -> str:
        """As Python code."""
        return f"dict({', '.join(f'{name}={value}' for name, value in self.options().items())})"

    @property
    def in_words(self) -> str:
        size = "" if self.bits is None else f" in {self.bits} bit{'s' * (self.bits > 1)}"
        if self.period is None:
            return f"synchronous steps{size}"
        every = "step" if self.period == 1 else f"{self.period} steps"
        return f"a round{size} every {every}{' in the background' * (self.delay > 0)}"


@dataclass(frozen=True)
class Costs:
    """What steps and communication take, in seconds.

    Attributes:
        step_s: a step without communication.
        exact_s: an exact average of the whole model.
        compressed_s: a round of the whole model in 2 bits; None on one host, where nothing is
            compressed.
        latency_s: a round of very few values.
        averages: how often a synchronous step waits for ``exact_s``, as with several backward
            passes outside of ``no_sync``.
    """

    step_s: float
    exact_s: float
    compressed_s: float | None = None
    latency_s: float = 0.0
    averages: float = 1.0

    def round_s(self, bits: int | None, value_bytes: float) -> float:
        """The time to average the whole model, whose exact values have ``value_bytes`` each."""
        if bits is None or self.compressed_s is None:
            return self.exact_s
        # Every 256 values have scales of about 8 bytes.
        sending_s = (self.exact_s - self.latency_s) * (bits + 0.25) / 8 / value_bytes
        # On a fast link the codec is the limit, which takes about as long for any number of bits.
        return max(self.latency_s + sending_s, self.compressed_s)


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
        bits: costs.averages * costs.round_s(bits, trainee.value_bytes)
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
            exposed_s = fragments * max(0.0, fragment_s - delay * step_s)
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
