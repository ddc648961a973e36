"""``PostLocalSGDOptimizer``, the optimizer that a program steps, and its parts."""

from localsgd.torch.training.combined import as_one
from localsgd.torch.training.wrapper import PostLocalSGDOptimizer

__all__ = [
    "PostLocalSGDOptimizer",
    "as_one",
]
