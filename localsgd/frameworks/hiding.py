"""Hides the launcher's environment variables from frameworks, and refuses sharded models.

A framework that finds them starts torch.distributed and wraps the model in DDP, which averages all
gradients and makes local SGD pointless. Under mpirun it fails, since there is no address to connect
to. So the variables are removed once the workers are connected, and each framework sees a single
process. Variables by which localsgd recognizes ranks and their child processes stay. A framework
could not save a model that is sharded over several ranks.
"""

from __future__ import annotations

import os

import torch
from torch import nn

from localsgd.comm import Communicator
from localsgd.torch import local_device, world
from localsgd.torch.arrays import is_sharded
from localsgd.torch.device import local_rank

# The variables from which frameworks read a number of processes, a rank or a local rank.
_COUNTS = (
    *("WORLD_SIZE", "LOCAL_WORLD_SIZE", "LOCAL_RANK"),
    *("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK"),
    *("PMI_SIZE", "MPI_LOCALNRANKS", "MPI_LOCALRANKID"),
    *("MV2_COMM_WORLD_SIZE", "MV2_COMM_WORLD_LOCAL_SIZE", "MV2_COMM_WORLD_LOCAL_RANK"),
    *("SLURM_NTASKS", "SLURM_NPROCS"),
)
_LOOP = (
    "to train one that is larger than a device, write a loop with fully_shard and an optimizer of "
    "localsgd.torch"
)


def private_world() -> Communicator:
    """Returns all workers of this job, and keeps frameworks from starting DDP. Collective.

    Call it before you make ``TrainingArguments``, an ``Accelerator`` or Lightning's ``Trainer``. It
    returns the same as ``localsgd.torch.world()``, and removes the variables of ``mpirun``,
    ``torchrun`` and ``srun`` from ``os.environ``, so that frameworks see a single process.

    Raises:
        RuntimeError: if another process already has this process's rank.
    """
    comm = world()
    local_rank()  # torchrun's variable is needed later
    for name in _COUNTS:
        os.environ.pop(name, None)
    return comm


def device_instead_of(chosen: torch.device) -> torch.device:
    """This worker's device, in place of the one that a framework chooses for a single process.

    The choice stays if it is not the accelerator, or if ``ACCELERATE_TORCH_DEVICE`` names an index.
    """
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    is_named = ":" in os.environ.get("ACCELERATE_TORCH_DEVICE", "")
    if accelerator is None or chosen.type != accelerator.type or is_named:
        return chosen
    return local_device()


def check_settings(name: str, is_set: bool) -> None:
    """Raises ValueError if a framework should shard the model, which it would ignore.

    Args:
        name: the argument for sharding; ``accelerate launch`` sets a variable instead.
        is_set: whether the argument is given.
    """
    if is_set or os.environ.get("ACCELERATE_USE_FSDP", "").lower() in ("1", "true"):
        raise ValueError(
            f"{name} must not be set with local SGD, where every worker has a whole model: {_LOOP}"
        )


def check_whole(model: nn.Module, instead: str = _LOOP) -> None:
    """Raises ValueError if the model is sharded."""
    for name, param in model.named_parameters():
        if is_sharded(param):
            raise ValueError(
                f"every worker must have a whole model, got parameter {name!r} in parts: {instead}"
            )
