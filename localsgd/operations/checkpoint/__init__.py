"""Checkpoints, from which training continues bit for bit."""

from localsgd.operations.checkpoint.checkpoints import Checkpoints
from localsgd.operations.checkpoint.folder import CheckpointError
from localsgd.operations.checkpoint.preemption import Preempted, protect_children
from localsgd.operations.checkpoint.savable import Part, has_mean

__all__ = [
    "CheckpointError",
    "Checkpoints",
    "Part",
    "Preempted",
    "has_mean",
    "protect_children",
]
