"""Shows a job to the frameworks as ``torchrun`` would, whatever has started it."""

from __future__ import annotations

import os
from functools import cache
from importlib.util import find_spec
from typing import Any

import torch
import torch.distributed as dist

from localsgd.comm import Communicator
from localsgd.comm.waiting import launcher, take_rank
from localsgd.decoupled import own_addresses
from localsgd.torch import local_device, world
from localsgd.torch.device.connections import BACKEND

# The types of devices on which accelerate runs distributed jobs.
_KNOWN = ("cuda", "xpu", "npu", "mlu", "musa", "hpu", "sdaa", "neuron")
_DEVICE = "ACCELERATE_TORCH_DEVICE"


def connect() -> Communicator:
    """Connects the workers so that frameworks see all of them, and returns them. Collective.

    Call it before you create ``TrainingArguments`` or an ``Accelerator``. It starts
    torch.distributed, unless the program has done that, and sets the variables of ``torchrun``,
    also under ``localsgd run``, ``mpirun`` and ``srun``. The result is ``localsgd.torch.world()``.

    Raises:
        RuntimeError: if another process already has this process's rank.
    """
    if launcher() is None or (launcher() == "MPI" and world().size == 1):
        return world()
    if launcher() == "MPI":
        _set_variables(world())
    if not dist.is_initialized():
        take_rank()
        dist.init_process_group(_backends(), init_method="localsgd://")
    device = local_device()
    is_named = device.type != "cpu" and os.environ.get(_DEVICE, "").startswith(device.type)
    if is_named and ":" not in os.environ[_DEVICE]:
        os.environ[_DEVICE] = str(device)
    if device.type not in _KNOWN and is_named:
        _treat_as_gpus()
    elif device.type not in _KNOWN:
        # Otherwise accelerate sees one process, unless the program asks for the CPU.
        os.environ["ACCELERATE_USE_CPU"] = "true"
    return world()


def private_world() -> Communicator:
    """Another name for ``connect``."""
    return connect()


def _set_variables(comm: Communicator) -> None:
    host = comm.topology.hosts[comm.topology.host_of[comm.rank]]
    os.environ.update(
        RANK=str(comm.rank),
        WORLD_SIZE=str(comm.size),
        LOCAL_RANK=str(comm.local_rank),
        LOCAL_WORLD_SIZE=str(len(host)),
    )
    if not dist.is_initialized():
        # accelerate asks for it with several hosts, although the ranks are connected.
        os.environ.setdefault("MASTER_ADDR", comm.collect(own_addresses())[0][0])


@cache
def _treat_as_gpus() -> None:
    """Lets accelerate see a job on devices of a vendor that it does not know."""
    if find_spec("accelerate") is None:
        return
    from accelerate import DistributedType, PartialState

    choose = PartialState._prepare_backend

    def choose_gpus(state: Any, *arguments: Any, **options: Any) -> Any:
        found = choose(state, *arguments, **options)
        return ("gloo", DistributedType.MULTI_GPU) if found[1] == DistributedType.NO else found

    PartialState._prepare_backend = choose_gpus


def _backends() -> str:
    """gloo, and the vendor's backend for devices if each rank has its own."""
    device = torch.accelerator.current_accelerator(check_available=True)
    name = None if device is None else dist.Backend.default_device_backend_map.get(device.type)
    count = torch.accelerator.device_count()
    shares = int(os.environ.get("LOCAL_WORLD_SIZE", 1)) > count
    if launcher() == "MPI":
        # A scheduler may show each rank only its own device.
        seen = [own_addresses(), os.environ.get("CUDA_VISIBLE_DEVICES")]
        shares = any(world().collect(world().collect(seen).count(seen) > count))
    if device is None or name in (None, "gloo") or shares or os.environ.get(BACKEND) == "none":
        return "gloo"
    return f"cpu:gloo,{device.type}:{name}"
