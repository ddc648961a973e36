"""Gradient averaging in synchronous steps: exact, or compressed between hosts."""

from localsgd.gradients.stage import GradientStage, divide, is_left_out, measured, warmup_of

__all__ = [
    "GradientStage",
    "divide",
    "is_left_out",
    "measured",
    "warmup_of",
]
