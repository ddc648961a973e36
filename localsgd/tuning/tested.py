"""Knows the libraries whose optimizers have been tested in local steps."""

from __future__ import annotations

from collections.abc import Sequence

# Those in the last line only pass the step on to another optimizer.
_LIBRARIES = (
    *("localsgd.", "torch.optim.", "bitsandbytes.", "torchao.", "schedulefree.", "transformers."),
    *("accelerate.", "lightning.", "lightning_fabric.", "pytorch_lightning."),
)


def is_tested(optimizer: object) -> bool:
    """Whether its ``step`` is from one of them, as also in a subclass that inherits it."""
    step = getattr(type(optimizer), "step", None)
    return str(getattr(step, "__module__", "")).startswith(_LIBRARIES)


def untested_among(optimizers: Sequence[object]) -> str:
    """The name of an untested one; empty if there is none."""
    return min((type(each).__name__ for each in optimizers if not is_tested(each)), default="")
