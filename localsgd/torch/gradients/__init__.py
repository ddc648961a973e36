"""Gradient averaging for PyTorch, with and without DDP."""

from localsgd.torch.gradients.mirror import Mirror
from localsgd.torch.gradients.stage import GradientStage, can_average_gradients, close_stage_of

__all__ = [
    "GradientStage",
    "Mirror",
    "can_average_gradients",
    "close_stage_of",
]
