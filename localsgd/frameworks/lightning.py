"""Local SGD with Lightning's ``Trainer``, as a strategy.

The strategy tells Lightning the number of workers and communicates through localsgd, but does not
synchronize gradients. Otherwise Lightning works as with DDP: it divides data, reduces values that
are logged with ``sync_dist``, and makes the same decisions on all ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Literal, TypeAlias

import torch
from lightning.fabric.utilities.rank_zero import rank_zero_only
from lightning.pytorch.plugins import MixedPrecision, Precision
from lightning.pytorch.strategies import ParallelStrategy
from torch import Tensor
from torch.distributed import ReduceOp
from torch.optim import Optimizer

from localsgd.checks import agreed
from localsgd.frameworks.hiding import check_whole, private_world
from localsgd.frameworks.tensors import gathered, reduced
from localsgd.torch import PostLocalSGDOptimizer, adopt

Averaging: TypeAlias = "Callable[[Optimizer], PostLocalSGDOptimizer]"

_PARALLEL = (
    "to train one that is larger than a device, use Lightning's ModelParallelStrategy, and return "
    "an optimizer of localsgd.torch from configure_optimizers"
)

# Names of reductions in Lightning and torch.
_OPS: dict[Any, Literal["mean", "sum", "max", "min"]] = {
    None: "mean",
    "mean": "mean",
    "avg": "mean",
    "sum": "sum",
    "max": "max",
    "min": "min",
    ReduceOp.AVG: "mean",
    ReduceOp.SUM: "sum",
    ReduceOp.MAX: "max",
    ReduceOp.MIN: "min",
}


class LocalSGDStrategy(ParallelStrategy):
    """A Lightning strategy that trains with local SGD.

        strategy = LocalSGDStrategy(partial(LocalSGD, period=8))
        Trainer(max_epochs=3, strategy=strategy).fit(module, data)

    All workers start with the parameters of rank 0. They also average before each validation of
    ``fit`` and at its end. Rank 0 logs. Each worker saves its own checkpoint, rank 0 under
    Lightning's file name and the others next to it, as ``last.ckpt.rank-1``, so that training
    continues bit for bit.

    Attributes:
        comm: the workers.
    """

    strategy_name = "local_sgd"

    def __init__(self, averaging: Averaging, **of_strategy: Any) -> None:
        """Make it before the ``Trainer``. Collective only if the workers are not connected yet.

        Args:
            averaging: wraps an optimizer, as in ``partial(LocalSGD, period=8)``.
            of_strategy: arguments of Lightning's ``ParallelStrategy``, such as
                ``precision_plugin``.
        """
        self.comm = private_world()
        super().__init__(**of_strategy)
        self.optimizers: list[Any] = []
        self._averaging, self._trainer = averaging, None
        rank_zero_only.rank = self.comm.rank

    @property
    def root_device(self) -> torch.device:
        """The device of this worker, chosen by its local rank."""
        devices: list[torch.device] = self.parallel_devices or [torch.device("cpu")]
        return devices[self.local_rank % len(devices)]

    @property
    def global_rank(self) -> int:
        return self.comm.rank

    @property
    def local_rank(self) -> int:
        """This worker's rank among those on its host."""
        topology = self.comm.topology
        return topology.hosts[self.node_rank].index(self.comm.rank)

    @property
    def node_rank(self) -> int:
        return self.comm.topology.host_of[self.comm.rank]

    @property
    def world_size(self) -> int:
        return self.comm.size

    @property
    def is_distributed(self) -> bool:
        """True, so that Lightning divides the data with ``DistributedSampler``."""
        return True

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        return {"num_replicas": self.comm.size, "rank": self.comm.rank}

    def setup(self, trainer: Any) -> None:
        """Wraps the optimizers, and copies the parameters of rank 0. Collective.

        Raises:
            ValueError: with ``sync_batchnorm``, which communicates in every forward pass.
            MismatchError: on every rank, if models differ.
        """
        if self._layer_sync is not None:
            raise ValueError(
                "sync_batchnorm must be False with local SGD: pass buffers=adopt(module).buffers "
                "to the averaging, and rounds combine the statistics of all workers"
            )
        self._trainer = trainer
        super().setup(trainer)
        # Under torchrun Lightning asks rank 0 before every batch whether it got SIGTERM, so that
        # workers would wait for each other. torchrun sends the signal to all.
        trainer.fit_loop.epoch_loop._broadcast_sigterm_tensor = lambda: None
        if isinstance(plugin := self.precision_plugin, MixedPrecision):
            # Lightning's refuses optimizers that can unscale gradients; see optimizer_step.
            plugin.clip_gradients = partial(Precision.clip_gradients, plugin)

    @contextmanager
    def model_sharded_context(self) -> Iterator[None]:
        """Runs ``configure_model``, and explains why it has no ``device_mesh``."""
        try:
            yield
        except TypeError as error:
            if "NoneType" not in str(error):
                raise
            raise TypeError(
                "configure_model must make a whole model with LocalSGDStrategy, whose device_mesh "
                f"is None: {_PARALLEL}"
            ) from error

    def model_to_device(self) -> None:
        assert self.model is not None
        check_whole(self.model, _PARALLEL)
        self.model.to(self.root_device)
        if any(param.requires_grad for param in self.model.parameters()):
            adopt(self.model)

    def load_model_state_dict(self, checkpoint: Any, strict: bool = True) -> None:
        """Copies the model of rank 0 first, so that ``setup`` keeps each worker's loaded values."""
        self.precision_plugin.convert_module(self.model)
        self.model_to_device()
        super().load_model_state_dict(checkpoint, strict)

    def setup_optimizers(self, trainer: Any) -> None:
        super().setup_optimizers(trainer)
        self.optimizers = [
            optimizer
            if isinstance(optimizer, PostLocalSGDOptimizer)
            else self._averaging(optimizer)
            for optimizer in self.optimizers
        ]

    def optimizer_step(
        self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **others: Any
    ) -> Any:
        """Takes a step; scaled gradients are unscaled first, so that they can be clipped."""
        scaler: Any = getattr(self.precision_plugin, "scaler", None)

        def unscaled() -> Any:
            loss = closure()
            # In automatic optimization no loss means no gradients.
            if loss is not None or not self.lightning_module.automatic_optimization:
                scaler.unscale_(optimizer)
            return loss

        return super().optimizer_step(
            optimizer, closure if scaler is None else unscaled, model, **others
        )

    def flush(self) -> None:
        """Averages the workers now, for example before evaluating or saving. Collective."""
        for optimizer in self.optimizers:
            optimizer.flush()

    def on_train_start(self) -> None:
        """Checks that all workers train for the same number of steps. Collective.

        Raises:
            MismatchError: on every rank, if they do not.
        """
        trainer: Any = self._trainer
        numbers = {
            "max_steps": trainer.max_steps,
            "max_epochs": trainer.max_epochs,
            "batches": trainer.num_training_batches,
            "global_step": trainer.global_step,
            "accumulate_grad_batches": trainer.accumulate_grad_batches,
            "check_val_every_n_epoch": trainer.check_val_every_n_epoch,
            "val_check_batch": trainer.val_check_batch,
        }
        lines = [f"{name}={value}" for name, value in numbers.items()]
        agreed(self.comm, "arguments of training", lambda: lines, list)

    def on_validation_start(self) -> None:
        if not self._trainer.sanity_checking:  # type: ignore[attr-defined]
            self.flush()

    def on_train_end(self) -> None:
        step = self.lightning_module.trainer.global_step
        self.comm.collect(None, label=f"the end of training after step {step}")
        self.flush()

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """The mean, sum, maximum or minimum of a tensor over all workers. Collective.

        Raises:
            ValueError: for another operation.
        """
        if not isinstance(tensor, Tensor):
            return tensor
        if reduce_op not in _OPS:
            raise ValueError(f"reduce_op must be one of {list(_OPS)}, got {reduce_op!r}")
        return reduced(self.comm, tensor, _OPS[reduce_op])

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        """Stacks the tensors of all workers, which must have the same shape. Collective.

        Raises:
            NotImplementedError: with ``sync_grads``.
        """
        if sync_grads:
            raise NotImplementedError("sync_grads must be False: gradients stay with their worker")
        return torch.stack(gathered(self.comm, tensor))

    def barrier(self, name: str | None = None) -> None:
        self.comm.barrier()

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Returns the object of rank ``src`` on all ranks. Collective.

        Raises:
            TypeError: on rank ``src``, if the object is neither a path nor a JSON value.
            RankFailure: on the other ranks in that case.
        """
        is_path = isinstance(obj, Path)
        own = [str(obj) if is_path else obj, is_path] if self.comm.rank == src else None
        value, is_path = self.comm.collect(own)[src]
        return Path(value) if is_path else value

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None
    ) -> None:
        self.checkpoint_io.save_checkpoint(checkpoint, self._own_path(filepath), storage_options)

    def remove_checkpoint(self, filepath: Any) -> None:
        self.checkpoint_io.remove_checkpoint(self._own_path(filepath))

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> Any:
        """Loads this worker's checkpoint, or that of rank 0 if there is no other. Collective.

        Raises:
            MismatchError: on every rank, if only some of the other ranks have one.
        """
        own = self._own_path(Path(checkpoint_path).expanduser().resolve())
        have = self.comm.collect(Path(own).is_file())
        if not any(have[1:]):
            own = str(checkpoint_path)
        elif not all(have):
            self.comm.agree(have[self.comm.rank], f"checkpoints of ranks at {checkpoint_path}")
        return super().load_checkpoint(own, weights_only)

    def _own_path(self, path: Any) -> str:
        return f"{path}.rank-{self.comm.rank}" if self.comm.rank else str(path)
