"""Gradient averaging for PyTorch, with and without DDP."""

from localsgd.torch.gradients.mirror import Mirror
from localsgd.torch.gradients.stage import GradientStage, can_average_gradients, close_stage_of
from localsgd.torch.hook import PostLocalSGDState, post_localSGD_hook

__all__ = [
    "GradientStage",
    "Mirror",
    "PostLocalSGDState",
    "can_average_gradients",
    "close_stage_of",
    "post_localSGD_hook",
]
