"""Gives each worker its device."""

from __future__ import annotations

import os

import torch

from localsgd.comm.transports import current_group
from localsgd.comm.waiting import launcher
from localsgd.torch.distributed import world
from localsgd.torch.distributed.versions import current_accelerator


def local_device() -> torch.device:
    """Returns this rank's accelerator, and makes it the current one; the CPU if there is none.

        model.to(localsgd.torch.local_device())

    The ranks of a host take its visible devices in turn, under every launcher. The first call is
    collective like ``world()``, except under ``torchrun``. It may come before
    ``init_process_group``.
    """
    rank = local_rank()
    accelerator = current_accelerator()
    if accelerator is None:
        return torch.device("cpu")
    count = torch.accelerator.device_count()
    # Apple's single device cannot be selected.
    if count > 1:
        torch.accelerator.set_device_index(rank % count)
    return torch.device(accelerator.type, rank % count)


def local_rank() -> int:
    """A number that differs between the ranks of a machine, and is consecutive among them."""
    is_thread = current_group() is not None
    if not is_thread and launcher() == "torchrun" and "LOCAL_RANK" in os.environ:
        return int(os.environ["LOCAL_RANK"])
    comm = world()
    if is_thread or os.environ.get("LOCALSGD_HOSTS"):
        # Several hosts of this layout may be one machine.
        return comm.rank
    return comm.local_rank
