"""Gradient averaging during a synchronous warm-up."""

from localsgd.gradients.stage import GradientStage, codec_of, divide, measured, warmup_of

__all__ = [
    "GradientStage",
    "codec_of",
    "divide",
    "measured",
    "warmup_of",
]
