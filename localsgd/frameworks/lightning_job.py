"""What a strategy of Lightning or Fabric needs to run in a job that a launcher has started.

Lightning's classes exist twice, in the package ``lightning`` and in ``pytorch_lightning`` with
``lightning_fabric``. So hooks derive from neither, and take what they need from the user's package.
"""

from __future__ import annotations

import pickle
from abc import ABC
from importlib import import_module
from typing import Any

import numpy as np
import torch

from localsgd.comm import Communicator
from localsgd.comm.support.patches import extend

# Stands for the class in front of which hooks are put. Both must derive from ABC, or neither.
Framework: Any = ABC


def check_launched(comm: Communicator, devices: int) -> None:
    """Raises ValueError if the program expects Lightning to start its processes."""
    if comm.size == 1 < devices:
        raise ValueError(
            f"a launcher must start the workers, got one process for {devices} devices: use "
            f"localsgd run -n {devices}, or pass devices=1"
        )


def connected_environment(package: Any, comm: Communicator) -> Any:
    """A cluster environment for ranks that are started and connected."""
    environment = import_module(f"{package.__name__}.plugins.environments").LightningEnvironment()
    extend(environment, _Connected)
    environment._comm = comm
    return environment


class _Connected(Framework):
    _comm: Communicator
    creates_processes_externally = True

    def world_size(self) -> int:
        return self._comm.size

    def global_rank(self) -> int:
        return self._comm.rank

    def node_rank(self) -> int:
        return self._comm.topology.host_of[self._comm.rank]

    def local_rank(self) -> int:
        return self._comm.local_rank

    def set_global_rank(self, rank: int) -> None:
        """Lightning computes another rank from ``devices``, which need not fit the job."""

    def teardown(self) -> None:
        """Keeps the variables of the job, which continues after ``fit``."""


class JobHooks(Framework):
    """Ranks, devices and the collectives for small values.

    Unlike in torch.distributed, ranks that are doing something else get an error.

    Attributes:
        comm: all ranks.
    """

    comm: Communicator

    @property
    def global_rank(self) -> int:
        return self.comm.rank

    @property
    def local_rank(self) -> int:
        return self.comm.local_rank

    @property
    def node_rank(self) -> int:
        return self.comm.topology.host_of[self.comm.rank]

    @property
    def world_size(self) -> int:
        return self.comm.size

    @property
    def root_device(self) -> torch.device:
        """The device of this rank, chosen by its local rank."""
        devices: list[torch.device] = self.parallel_devices or [torch.device("cpu")]
        return devices[self.comm.local_rank % len(devices)]

    def _configure_launcher(self) -> None:
        """The ranks have been started."""

    def barrier(self, name: str | None = None) -> None:
        self.comm.barrier()

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Returns the object of rank ``src`` on all ranks. Collective."""
        data = pickle.dumps(obj) if self.comm.rank == src else b""
        found = self.comm.gather(np.frombuffer(data, np.uint8))[src]
        return obj if self.comm.rank == src else pickle.loads(found.tobytes())
