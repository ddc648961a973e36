"""Checkpoints, from which training continues bit for bit."""

from localsgd.checkpoint.checkpoints import Checkpoints
from localsgd.checkpoint.folder import CheckpointError
from localsgd.checkpoint.preemption import Preempted, protect_children
from localsgd.checkpoint.savable import Part, has_mean

__all__ = [
    "CheckpointError",
    "Checkpoints",
    "Part",
    "Preempted",
    "has_mean",
    "protect_children",
]
