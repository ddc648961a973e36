"""Gradient averaging during a synchronous warm-up."""

from localsgd.gradients.stage import GradientStage, divide, measured, warmup_of

__all__ = [
    "GradientStage",
    "divide",
    "measured",
    "warmup_of",
]
