"""``Setting``: how workers synchronize, as printed lines and checkpoints have it."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from typing import Any

from localsgd.checks import checked_count, checked_flag, checked_number, make_fields_plain
from localsgd.comm import Codec, codecs
from localsgd.comm.codecs.levels import Levels
from localsgd.outer import SGD, OuterOptimizer
from localsgd.outer.ramped import Ramped
from localsgd.tuning.flushes import FlushOptions
from localsgd.tuning.phases import Phase

CODECS: Mapping[int, Codec] = {
    8: codecs.Int8(),
    4: codecs.E3M0(),
    2: codecs.TwoBit(),
    1: codecs.Sign(),
}
# Gradients have no error feedback, so small ones must not be rounded to zero.
_OF_GRADIENTS = codecs.E5M2()
_COMMUNICATION = (
    *("period", "bits", "fragments", "delay"),
    *("mixing", "direct", "short_flush", "buffer_period"),
)
# Rounds in 1 bit cost about as much loss as this many more steps in the period.
_STEPS_OF_ONE_BIT = 16


@dataclass(frozen=True)
class Setting:
    """How workers synchronize; by default they average exact gradients in every step.

    The first eight attributes say how to communicate, the next three describe the outer step, and
    the rest change the inner optimizer.

    Attributes:
        period: local steps per round; None averages gradients in every step instead.
        bits: per value that hosts send: 8, 4, 2, or with a period also 1; None is exact.
        fragments: the number of parts of the model whose rounds take turns, at most ``period``.
        delay: the steps during which a round runs in the background, at most ``period``.
        mixing: the share of a round's change that workers leave out, which a later round sends
            again; needs a delay. It also multiplies the effect of outer momentum by ``1 - mixing``.
        direct: whether every host sends its change to all others, and keeps what ``bits`` have lost
            in its parameters. For few hosts.
        short_flush: whether ``flush()`` sends compressed changes instead of the exact model.
        buffer_period: the steps between averages of buffers, which are exact while training waits.
            With ``bits``, also those of a schedule-free optimizer's state.
        outer_momentum: the Nesterov momentum of the outer step.
        outer_ramp: limits the outer momentum of round k to ``k / (k + outer_ramp)``.
        continues: whether to keep the anchor and the outer momentum of the setting before, without
            making the workers equal. It is ignored unless ``can_continue``, and if workers may be
            lost.
        lr_factor, beta1: a factor for the inner learning rate, and a limit for Adam's first beta.
            Outer momentum makes up for them, and the workers drift apart less.
        lr_recovery: multiplies ``lr_factor``, up to 1, by this power of the highest learning rate
            so far over the current one. Rates that are tensors or within optax do not show.
        decay_factor: a factor for decoupled weight decay.
        beta2_root: Adam's second moment remembers so many times as many steps, up to 1,000.
        sgd_momentum: a limit for the momentum of SGD, whose rate rises to make up for it.
        beta_power: ``beta1`` and ``sgd_momentum`` lower a momentum at most to this power of it.
        compensated: whether the inner optimizer changes only where outer momentum makes up for it.
            Groups of parameters that rounds do not share keep their values. When rounds restart,
            ``lr_factor`` and ``beta_power`` begin at 1, and return as that momentum builds up.
        moment_period: the steps between exchanges of the second moment's rows and columns.
        cautious: whether to use ``plain`` instead with an optimizer that the rule leaves alone.
        equalizes: after local steps, gives all workers the optimizer state of the first; only
            without a period. Otherwise they keep theirs, and average the model every 64 steps.

    Raises:
        TypeError, ValueError: for a number out of range.
    """

    # In the order of printed lines and of positional arguments, which mixes the three kinds.
    period: int | None = None  # communication
    bits: int | None = None  # communication
    fragments: int = 1  # communication
    delay: int = 0  # communication
    outer_momentum: float = 0.0  # outer step
    lr_factor: float = 1.0  # inner optimizer
    beta1: float | None = None  # inner optimizer
    direct: bool = False  # communication
    outer_ramp: int = 0  # outer step
    beta2_root: int = 1  # inner optimizer
    decay_factor: float = 1.0  # inner optimizer
    moment_period: int | None = None  # inner optimizer
    cautious: bool = False  # inner optimizer
    short_flush: bool = False  # communication
    buffer_period: int = 100  # communication
    lr_recovery: float = 0.0  # inner optimizer
    sgd_momentum: float | None = None  # inner optimizer
    mixing: float = 0.0  # communication
    beta_power: float | None = None  # inner optimizer
    compensated: bool = False  # inner optimizer
    continues: bool = False  # outer step
    equalizes: bool = False  # inner optimizer

    def __post_init__(self) -> None:
        make_fields_plain(self)
        if self.bits is not None and checked_count("bits", self.bits, at_least=1) not in CODECS:
            raise ValueError(f"bits must be 8, 4, 2, 1 or None, got {self.bits}")
        if checked_flag("equalizes", self.equalizes) and self.period is not None:
            raise ValueError(f"a setting with equalizes=True must have no period, got {self}")
        if self.period is None:
            if self.options().keys() - {"bits", "equalizes"} or self.bits == 1:
                raise ValueError(
                    f"a setting without a period can only have bits=8, 4 or 2, got {self}"
                )
            return
        self._check_communication()
        self._check_outer_step()
        self._check_inner_changes()

    def _check_communication(self) -> None:
        period = checked_count("period", self.period, at_least=1)
        checked_count("fragments", self.fragments, at_least=1, at_most=period)
        checked_count("delay", self.delay, at_least=0, at_most=period)
        if checked_flag("direct", self.direct) and self.bits is None:
            raise ValueError(f"a setting with direct=True must have bits, got {self}")
        if checked_number("mixing", self.mixing, below=1) and not self.delay:
            raise ValueError(f"a setting with mixing must have a delay, got {self}")
        checked_flag("short_flush", self.short_flush)
        checked_count("buffer_period", self.buffer_period, at_least=1)

    def _check_outer_step(self) -> None:
        checked_number("outer_momentum", self.outer_momentum, below=1)
        checked_count("outer_ramp", self.outer_ramp, at_least=0)
        checked_flag("continues", self.continues)

    def _check_inner_changes(self) -> None:
        checked_number("lr_factor", self.lr_factor, above=0)
        checked_number("lr_recovery", self.lr_recovery, below=1)
        checked_number("decay_factor", self.decay_factor)
        if self.beta1 is not None:
            checked_number("beta1", self.beta1, below=1)
        checked_count("beta2_root", self.beta2_root, at_least=1)
        if self.moment_period is not None:
            checked_count("moment_period", self.moment_period, at_least=1)
        checked_flag("cautious", self.cautious)
        if self.sgd_momentum is not None:
            checked_number("sgd_momentum", self.sgd_momentum, above=0, below=1)
        if self.beta_power is not None:
            checked_number("beta_power", self.beta_power, above=0)
        checked_flag("compensated", self.compensated)

    @classmethod
    def of(cls, options: object) -> Setting:
        """The setting with these ``options``; raises TypeError or ValueError for invalid ones."""
        known = [field.name for field in fields(cls)]
        if not isinstance(options, Mapping) or not set(options) <= set(known):
            raise TypeError(f"a setting must be a dict with keys of {known}, got {options!r}")
        return cls(**options)

    def options(self) -> dict[str, Any]:
        """The attributes that differ from their defaults."""
        own = {it.name: getattr(self, it.name) for it in fields(self)}
        return {it.name: own[it.name] for it in fields(self) if own[it.name] != it.default}

    @property
    def codec(self) -> Codec | None:
        """That of its all-reduces; gradients in 4 or 2 bits have none."""
        if self.period is None:
            return _OF_GRADIENTS if self.bits == 8 else None
        return None if self.bits is None else CODECS[self.bits]

    @property
    def gradient_codec(self) -> Codec | Levels | None:
        """None if gradients are exact, or stay on their hosts."""
        if self.period is not None or self.bits is None:
            return None
        return self.codec or Levels(self.bits)

    @property
    def plain(self) -> Setting:
        """The same rounds, without outer momentum and changes of the inner optimizer."""
        return Setting(**{key: getattr(self, key) for key in _COMMUNICATION})

    @property
    def outer(self) -> OuterOptimizer | None:
        if self.outer_momentum and self.outer_ramp:
            return Ramped(self.outer_momentum, self.outer_ramp)
        if self.outer_momentum:
            return SGD(momentum=self.outer_momentum, nesterov=True)
        return SGD() if self.direct else None

    def momentum_in(self, number: int) -> float:
        """The outer momentum in the round with this number, from 1."""
        return min(self.outer_momentum, number / max(1, number + self.outer_ramp))

    def after_restart(self, rounds: int) -> Setting:
        """The setting for the inner optimizer, this many rounds after outer momentum was lost."""
        momentum = self.momentum_in(rounds)
        if not self.compensated or momentum == self.outer_momentum:
            return self
        built = math.log(1 - momentum) / math.log(1 - self.outer_momentum)
        beta_power = None if self.beta_power is None else self.beta_power**built
        return replace(self, lr_factor=self.lr_factor**built, beta_power=beta_power)

    def lr_factor_at(self, rate: float, peak: float) -> float:
        """The factor for this learning rate, if ``peak`` was the highest."""
        if not 0 < rate < peak or self.lr_factor >= 1:
            return self.lr_factor
        return min(1.0, self.lr_factor * math.pow(peak / rate, self.lr_recovery))

    @property
    def severity(self) -> float:
        """Orders settings by how much they change training; exact gradients have the least."""
        if self.period is None:
            return (None, 8, 4, 2).index(self.bits) / 4
        of_bits = _STEPS_OF_ONE_BIT if self.bits == 1 else 0
        return self.period + 3 * self.delay + self.fragments - 1 + of_bits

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


def lowered(momentum: Any, limit: float, power: float | None) -> Any:
    """A momentum under a setting's ``beta1`` or ``sgd_momentum``, and its ``beta_power``.

    The result has the momentum's type, since torch refuses a float beside a tensor.
    """
    least = limit + 0 * momentum
    return min(momentum, least if power is None else max(least, momentum**power))


def can_continue(before: Setting, after: Setting) -> bool:
    """Whether both settings have compressed rounds that keep the same arrays."""
    if not (before.period and before.bits and after.period and after.bits):
        return False
    has_same_fragments = before.fragments == after.fragments and before.direct == after.direct
    return has_same_fragments and bool(before.outer_momentum) == bool(after.outer_momentum)


def phase_of(setting: Setting, *, keeps_equal: bool) -> Phase:
    """What the rule needs of a setting's communication and outer step, besides the schedule."""
    if setting.period is None:
        return Phase(keeps_equal=keeps_equal)
    flush = None
    if setting.short_flush and setting.bits:
        flush = FlushOptions(
            codec=CODECS[max(setting.bits, 4)],
            frequent_codec=CODECS[8],
            switch_codec=CODECS[max(setting.bits, 2 if setting.direct else 4)],
            momentum_in=setting.momentum_in if setting.outer_momentum else None,
            is_direct=setting.direct,
            mixing=setting.mixing,
        )
    return Phase(setting.outer, setting.codec, setting.direct, flush, mixing=setting.mixing)
