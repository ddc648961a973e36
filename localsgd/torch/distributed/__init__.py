"""Communicators for PyTorch, from MPI or torch.distributed."""

from localsgd.torch.distributed import rendezvous
from localsgd.torch.distributed.backends import device_group
from localsgd.torch.distributed.groups import (
    ProcessGroup,
    chosen_backend,
    communicator,
    either,
    has_this_rank,
    of_host,
    world,
)
from localsgd.torch.distributed.modes import outside_modes, owner_of
from localsgd.torch.distributed.starting import start_distributed

__all__ = [
    "ProcessGroup",
    "chosen_backend",
    "communicator",
    "device_group",
    "either",
    "has_this_rank",
    "of_host",
    "outside_modes",
    "owner_of",
    "rendezvous",
    "start_distributed",
    "world",
]
