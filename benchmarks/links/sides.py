"""The ways to train that are compared."""

from __future__ import annotations

from typing import Any, NamedTuple

ONE_MACHINE = "one machine"
DDP = "DDP"
POWER_SGD = "PowerSGD"
POST_LOCAL = "post-local SGD"
TORCHFT = "torchft's DiLoCo"
WRAP = "wrap"
LOCAL_STEPS = "wrap --local-steps"
OURS = (LOCAL_STEPS, WRAP)
TUNED = (TORCHFT, POST_LOCAL, POWER_SGD)
BASELINES = (*TUNED, DDP)

# It chooses all learning rates and variants, and is in no result.
TUNING_SEED = 0
SEEDS = (1, 2, 3)
# A training of this length is only timed.
TIMED_STEPS = 20


class Side(NamedTuple):
    """A variant of a method; the options of other methods are 0.

    Attributes:
        batch: the rows in a step of one machine.
        rank, start: PowerSGD's rank, and the number of uncompressed steps before it begins.
        alpha: the share of its own weights that a worker of torchft keeps after a delay.
        bits: if set, ``wrap`` sends gradients in so many bits, instead of choosing a setting.
    """

    method: str
    lr: float
    batch: int = 0
    rank: int = 0
    start: int = 0
    period: int = 0
    outer_lr: float = 0
    outer_momentum: float = 0
    fragments: int = 0
    delay: int = 0
    alpha: float = 0
    bits: int = 0

    def __str__(self) -> str:
        options = {name: value for name, value in self.to_json().items() if name != "method"}
        return ", ".join(f"{name.replace('_', ' ')} {value:g}" for name, value in options.items())

    def to_json(self) -> dict[str, Any]:
        return {name: value for name, value in self._asdict().items() if value}


class Training(NamedTuple):
    """One whole schedule of a task.

    Attributes:
        ratio: that of the link; 0 does not throttle it.
        busy_s: the processor time that a gradient hook wastes in each step, to check the clock.
        has_bare_copy: whether each step is followed by a pass of a copy of the model that no method
            wraps, on the batch of one of two hosts. The run's seconds then mean nothing.
    """

    task: str
    side: Side
    steps: int
    seed: int
    ratio: int = 0
    busy_s: float = 0
    has_bare_copy: bool = False

    def to_json(self) -> dict[str, Any]:
        defaults = self._field_defaults.items()
        fields = {
            name: value for name, value in self._asdict().items() if (name, value) not in defaults
        }
        return {**fields, "side": self.side.to_json()}

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> Training:
        return cls(**{**fields, "side": Side(**fields["side"])})
