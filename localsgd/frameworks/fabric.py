"""What ``attach`` adds to Lightning's ``Fabric``: its strategy for DDP, without the wrapper."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch.distributed as dist

from localsgd.checks import agreed
from localsgd.comm import Communicator
from localsgd.comm.support.patches import Feature, extend, patched
from localsgd.frameworks.first_state import state_of_first, without_own_part
from localsgd.frameworks.job import connect
from localsgd.frameworks.lightning_checkpoints import RankFiles
from localsgd.frameworks.lightning_job import JobHooks, check_launched, connected_environment
from localsgd.frameworks.stamps import INTERRUPTED, STAMP
from localsgd.frameworks.trainings import Averaging, Trainings, check_whole

_SHARDING = "to shard each worker's model, write a loop with fully_shard and localsgd.torch"

_FABRICS = {
    package: Feature(
        f"attach: {package}",
        lost="this version of Fabric is not supported",
        is_required=True,
        needs={f"{package}.strategies:Strategy": ["_convert_stateful_objects_in_state"]},
        attributes={
            f"{package}.fabric:Fabric": ["_strategy", "_connector", "_models_setup", "_launched"]
        },
    )
    for package in ("lightning.fabric", "lightning_fabric")
}


def attach_fabric(fabric: Any, averaging: Averaging, package: Any) -> None:
    """``attach`` for a ``Fabric`` of this package. Collective."""
    comm, given, kinds = connect(), fabric.strategy, package.strategies

    def check() -> None:
        _FABRICS[package.__name__].use()
        if isinstance(given, _Hooks):
            raise ValueError("attach must be called once for each Fabric, got a second call")
        is_plain = isinstance(given, kinds.DDPStrategy | kinds.SingleDeviceStrategy)
        if not is_plain or isinstance(given, kinds.DeepSpeedStrategy):
            raise ValueError(
                f'strategy must be "auto" or "ddp", got {type(given).__name__}: {_SHARDING}'
            )
        if fabric._models_setup:
            raise ValueError("attach must come before fabric.setup(): create a new Fabric")
        check_launched(comm, getattr(given, "num_processes", 1) * getattr(given, "num_nodes", 1))

    agreed(comm, "Fabrics", check, lambda _: [])
    strategy = given
    if isinstance(given, kinds.SingleDeviceStrategy):
        parts = {"checkpoint_io": given.checkpoint_io, "precision": given.precision}
        strategy = kinds.DDPStrategy(given.accelerator, [given.root_device], **parts)
        fabric._strategy = fabric._connector.strategy = strategy
    extend(strategy, _Hooks)
    strategy._attach(averaging, comm, package)
    # A script for one device need not call launch().
    strategy.setup_environment()
    fabric._launched, fabric.comm, fabric.flush = True, comm, strategy.flush


class _Hooks(JobHooks):
    """Sets up modules without DDP, wraps optimizers, and saves the state of every rank."""

    def _attach(self, averaging: Averaging, comm: Communicator, package: Any) -> None:
        self.comm, self._trainings, self._files = comm, Trainings(averaging, comm), RankFiles(comm)
        self.cluster_environment, self._launcher = connected_environment(package, comm), None
        self._backward_sync_control = self
        if (scaler := getattr(self.precision, "scaler", None)) is not None:
            # Fabric's refuses to clip if an optimizer can also unscale gradients itself.
            self.precision.unscale_gradients = scaler.unscale_

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        return {"num_replicas": self.comm.size, "rank": self.comm.rank}

    def _setup_distributed(self) -> None:
        if dist.is_initialized():
            super()._setup_distributed()

    def setup_module(self, module: Any) -> Any:
        """Gives all workers the model of rank 0. Collective."""
        check_whole(module, _SHARDING)
        self._trainings.adopt(module)
        return module

    def setup_optimizer(self, optimizer: Any) -> Any:
        """Wraps the optimizer for local SGD. Collective."""
        return self._trainings.wrap(optimizer)

    def backward(self, *arguments: Any, **options: Any) -> None:
        with self._trainings.backward():
            super().backward(*arguments, **options)

    def no_backward_sync(self, module: Any, enabled: bool) -> AbstractContextManager[None]:
        return self._trainings.no_sync() if enabled else nullcontext()

    def flush(self) -> None:
        """Averages the workers now, for example before evaluating or saving. Collective."""
        self._trainings.flush()

    def save_checkpoint(
        self, path: Any, state: Any, storage_options: Any = None, filter: Any = None
    ) -> None:
        """Saves the state of each rank, under the name that rank 0 has chosen. Collective."""
        path = self._files.agree_on(path, self.checkpoint_io)
        own = self._convert_stateful_objects_in_state(state, filter=filter or {})
        stamp = self._files.next_stamp(path)
        # A file without an optimizer may be a plain state dict, which allows no further key.
        if _optimizers_in(own):
            own[STAMP] = stamp
        file = self._files.own(path) if self.comm.rank else path
        self.checkpoint_io.save_checkpoint(own, file, storage_options)

    def load_checkpoint(self, path: Any, *others: Any, **by_name: Any) -> Any:
        """Loads this worker's state, or that of rank 0 if there is no other. Collective."""
        path, own = self._files.find(path)
        read = self.checkpoint_io.load_checkpoint

        def read_checked(file: str, *arguments: Any, **options: Any) -> Any:
            checkpoint = read(file, *arguments, **options)
            if not self._files.is_mixed(file, checkpoint.pop(STAMP, "")):
                return checkpoint
            without_own_part({"optimizers": _optimizers_in(checkpoint)})
            return state_of_first(self.comm, lambda: checkpoint, f"{path} {INTERRUPTED}")

        with patched(self.checkpoint_io, load_checkpoint=read_checked):
            return super().load_checkpoint(own or path, *others, **by_name)


def _optimizers_in(checkpoint: dict[str, Any]) -> list[dict[str, Any]]:
    states = checkpoint.values()
    return [state for state in states if isinstance(state, dict) and "param_groups" in state]
