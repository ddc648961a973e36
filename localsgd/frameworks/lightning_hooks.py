"""What Lightning's ``Trainer`` needs for local SGD: its own strategies, without the DDP wrapper."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import ReduceOp

from localsgd.checks import agreed
from localsgd.comm.support.log import log
from localsgd.comm.support.patches import Feature, extend, patched
from localsgd.frameworks.batch_sizes import USE_SAMPLER, advising
from localsgd.frameworks.job import connect
from localsgd.frameworks.lightning_checkpoints import RankFiles, copied, for_all
from localsgd.frameworks.lightning_job import JobHooks, check_launched, connected_environment
from localsgd.frameworks.lightning_signals import Signals
from localsgd.frameworks.rank_state import load_rank_state, rank_state
from localsgd.frameworks.stamps import INTERRUPTED, STAMP
from localsgd.frameworks.stopping import Saver
from localsgd.frameworks.tensors import gathered, reduced
from localsgd.frameworks.trainings import Averaging, Trainings, check_whole
from localsgd.torch import SharedDiLoCo

_SHARDING = (
    "to shard each worker's model, use Lightning's ModelParallelStrategy, and call "
    "attach(trainer, averaging)"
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


def _feature_of(package: str) -> Feature:
    connectors = f"{package}.trainer.connectors"
    fit_loop = f"{package}.loops:_FitLoop"
    epoch_loop = f"{package}.loops:_TrainingEpochLoop"
    return Feature(
        f"attach: {package}",
        lost="this version of Lightning is not supported",
        is_required=True,
        overrides={
            f"{connectors}.checkpoint_connector:_CheckpointConnector": ["resume_start"],
            f"{connectors}.signal_connector:_SignalConnector": [
                *("_sigterm_notifier_fn", "_slurm_sigusr_handler_fn"),
            ],
            fit_loop: ["on_run_end"],
            epoch_loop: ["on_advance_end", "_broadcast_sigterm_tensor"],
        },
        needs={
            fit_loop: ["_can_stop_early"],
            epoch_loop: ["_num_ready_batches_reached", "_should_accumulate"],
        },
        attributes={
            f"{package}.trainer.trainer:Trainer": [
                "_accelerator_connector",
                "_signal_connector",
                "_checkpoint_connector",
            ],
            f"{connectors}.accelerator_connector": ["_layer_sync"],
            f"{connectors}.signal_connector": ["received_sigterm"],
            f"{package}.core.optimizer": ["_optimizer"],
            f"{package}.strategies.strategy": ["_optimizers"],
        },
    )


_TRAINERS = {name: _feature_of(name) for name in ("lightning.pytorch", "pytorch_lightning")}
_WEIGHT_AVERAGING = {
    package: Feature(
        f"attach: WeightAveraging of {package}",
        lost="the callback WeightAveraging is not supported",
        is_required=True,
        attributes={f"{package}.callbacks:WeightAveraging": ["_average_model"]},
    )
    for package in _TRAINERS
}


def attach_trainer(trainer: Any, averaging: Averaging, package: Any, whole: type) -> None:
    """``attach`` for a ``Trainer`` of this package. Collective.

    Args:
        whole: the hooks for a model that is not sharded.
    """
    comm, given, kinds = connect(), trainer.strategy, package.strategies
    is_single = isinstance(given, kinds.SingleDeviceStrategy)
    is_sharded = isinstance(given, kinds.ModelParallelStrategy)

    def check() -> None:
        _TRAINERS[package.__name__].use()
        if isinstance(given, _Hooks):
            raise ValueError("attach must be called once for each trainer, got a second call")
        is_known = is_single or is_sharded or isinstance(given, kinds.DDPStrategy)
        if not is_known or isinstance(given, kinds.DeepSpeedStrategy):
            raise ValueError(
                f'strategy must be "auto" or "ddp", got {type(given).__name__}: {_SHARDING}'
            )
        if trainer.global_step or given.optimizers:
            raise ValueError("attach must come before fit(): create a new Trainer")
        check_launched(comm, trainer.num_devices * trainer.num_nodes)

    agreed(comm, "trainers", check, lambda _: [])
    strategy, connector = given, trainer._accelerator_connector
    if is_single:
        parts = {"checkpoint_io": given.checkpoint_io, "precision_plugin": given.precision_plugin}
        strategy = kinds.DDPStrategy(given.accelerator, [given.root_device], **parts)
        connector.strategy, strategy._layer_sync = strategy, connector._layer_sync
    extend(strategy, _Sharded if is_sharded else whole)
    strategy._attach(Trainings(averaging, comm), package)
    strategy.set_world_ranks()


class _Hooks(JobHooks):
    """What a strategy needs for local SGD, with or without sharding."""

    optimizers: list[Any]

    def _attach(self, trainings: Trainings, package: Any) -> None:
        self.comm, self._trainings, self._package = trainings.comm, trainings, package
        self._files, self._launcher = RankFiles(self.comm), None
        self._flushed_step: int | None = None
        # This rank's state from before the flush for the last checkpoint, and its step.
        self._unflushed: tuple[int, dict[str, Any]] | None = None
        self._signals: Signals | None = None

    def set_world_ranks(self) -> None:
        """The ``Trainer`` keeps the environment that it has found, with which it requeues a job."""
        self.cluster_environment = connected_environment(self._package, self.comm)
        super().set_world_ranks()

    def setup(self, trainer: Any) -> None:
        """Gives all workers the model of rank 0, and wraps the optimizers. Collective.

        Raises:
            ValueError: with ``sync_batchnorm``, which communicates in every forward pass.
            MismatchError: on every rank, if models differ.
        """
        if self._layer_sync is not None:
            raise ValueError(
                "sync_batchnorm must be False with local SGD: rounds combine the statistics of all "
                "workers instead"
            )
        _TRAINERS[self._package.__name__].use()
        averaging = getattr(self._package.callbacks, "WeightAveraging", ())
        if any(isinstance(callback, averaging) for callback in trainer.callbacks):
            _WEIGHT_AVERAGING[self._package.__name__].use()
        super().setup(trainer)
        if trainer.state.fn == "fit" and self.comm.size > 1:
            self._signals = Signals(trainer, self.comm)
        # Lightning asks rank 0 before every batch whether it got SIGTERM, so that workers would
        # wait for each other.
        trainer.fit_loop.epoch_loop._broadcast_sigterm_tensor = lambda: None
        trainer.fit_loop.on_run_end = partial(self._end_training, trainer.fit_loop)
        self.precision_plugin.backward = partial(self._backward, self.precision_plugin)
        if isinstance(plugin := self.precision_plugin, self._package.plugins.MixedPrecision):
            # Lightning's refuses optimizers that can unscale gradients; see optimizer_step.
            plugin.clip_gradients = partial(self._package.plugins.Precision.clip_gradients, plugin)

    def setup_optimizers(self, trainer: Any) -> None:
        self._trainings.clear()
        self._trainings.adopt(self.lightning_module)
        super().setup_optimizers(trainer)
        self.optimizers = [self._trainings.wrap(optimizer) for optimizer in self.optimizers]
        if any(isinstance(training, SharedDiLoCo) for training in self.optimizers):
            raise ValueError(
                "SharedDiLoCo must choose the batches, which Lightning reads ahead: use it with "
                "transformers, accelerate or a loop"
            )

    def block_backward_sync(self) -> AbstractContextManager[None]:
        """Accumulates gradients without averaging them."""
        return self._trainings.no_sync()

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
        self._trainings.flush()
        # ``WeightAveraging`` keeps a running mean of this worker's weights, and validates that.
        for callback in self.lightning_module.trainer.callbacks if self.optimizers else ():
            running = getattr(callback, "_average_model", None)
            for param in () if running is None else running.parameters():
                param.detach().copy_(reduced(self.comm, param, "mean"))

    def on_train_start(self) -> None:
        """Checks that all workers train for the same number of steps. Collective.

        Raises:
            MismatchError: on every rank, if they do not.
        """
        trainer, self._flushed_step = self.lightning_module.trainer, None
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
        with advising("batches", f"{USE_SAMPLER} and Trainer(use_distributed_sampler=False)"):
            agreed(self.comm, "arguments of training", lambda: lines, list)

    def on_validation_start(self) -> None:
        trainer = self.lightning_module.trainer
        if trainer.state.fn == "fit" and not trainer.sanity_checking:
            self._flush_once()

    def on_train_end(self) -> None:
        self._files.remove(self.checkpoint_io, label="the end of training")
        # Again, since a hook may have given the model other weights, such as a running mean.
        self._trainings.flush()
        self._trainings.waits.stop()
        self._unflushed = None

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """The mean, sum, maximum or minimum of a tensor over all ranks. Collective.

        Raises:
            ValueError: for another operation.
        """
        if not isinstance(tensor, Tensor) or group not in (None, dist.group.WORLD):
            return super().reduce(tensor, group, reduce_op)
        if reduce_op not in _OPS:
            raise ValueError(f"reduce_op must be one of {list(_OPS)}, got {reduce_op!r}")
        self._trainings.waits.record()
        return reduced(self.comm, tensor, _OPS[reduce_op]) if self._saver == "all" else tensor

    def barrier(self, name: str | None = None) -> None:
        if self._saver == "all":
            super().barrier(name)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Returns the object of rank ``src`` on all ranks. Collective."""
        self._trainings.waits.record()
        return super().broadcast(obj, src) if self._saver == "all" else obj

    def remove_checkpoint(self, filepath: Any) -> None:
        super().remove_checkpoint(filepath)
        self._files.remove_later(filepath)

    def teardown(self) -> None:
        signals, self._signals = self._signals, None
        if signals is not None:
            signals.close()
        super().teardown()

    @property
    def _saver(self) -> Saver:
        """Unless it is "all", this rank has an exception that others lack, and must not wait."""
        return "all" if self._signals is None else self._signals.saver

    def _backward(self, plugin: Any, *arguments: Any, **options: Any) -> None:
        """Runs between the hooks before and after a backward pass."""
        with self._trainings.backward():
            type(plugin).backward(plugin, *arguments, **options)

    def _end_training(self, loop: Any) -> None:
        """Averages before the hooks ``on_train_end``, which may save or evaluate the model."""
        # If only this rank stops, the others get an error that says so.
        self.comm.collect(None, label=f"the end of training after step {loop.trainer.global_step}")
        self._flush_once()
        type(loop).on_run_end(loop)

    def _flush_once(self) -> None:
        """Averages the workers, unless they have taken no step since the last time."""
        step = self.lightning_module.trainer.global_step
        if self._flushed_step != step:
            self.flush()
            self._flushed_step = step

    def _flush_if_last(self, own_state: Callable[[], dict[str, Any]]) -> dict[str, Any] | None:
        """Averages the workers if training ends, so that its last checkpoint has the result.

        Returns:
            This rank's state from before, with which a run resumes as if it had not stopped; None
            if no checkpoint of this step has caused a flush.
        """
        trainer = self.lightning_module.trainer
        step, loop = trainer.global_step, trainer.fit_loop
        in_last_epoch = 0 <= (trainer.max_epochs or -1) <= trainer.current_epoch + 1
        is_last = (
            0 <= trainer.max_steps <= step
            or (trainer.should_stop and loop._can_stop_early)
            or (in_last_epoch and loop.epoch_loop._num_ready_batches_reached())
        )
        is_due = trainer.state.fn == "fit" and self.comm.size > 1 and self._flushed_step != step
        if is_last and is_due and not trainer.interrupted:
            self._unflushed = step, copied(own_state())
            self._flush_once()
        return self._unflushed[1] if self._unflushed and self._unflushed[0] == step else None


class WholeHooks(_Hooks):
    """For a ``DDPStrategy``, whose workers have whole models."""

    strategy_name = "local_sgd"
    # The model's state from a checkpoint, until ``setup`` has wrapped the optimizers.
    _loaded: Callable[[], None] | None = None

    @property
    def is_distributed(self) -> bool:
        """True, so that Lightning divides the data with ``DistributedSampler``."""
        return True

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        return {"num_replicas": self.comm.size, "rank": self.comm.rank}

    def setup_environment(self) -> None:
        """Also lets all ranks resume if rank 0 has found a checkpoint, as for ``"last"``."""
        super().setup_environment()
        connector = self.lightning_module.trainer._checkpoint_connector
        connector.resume_start = partial(self._resume, connector)

    def _resume(
        self, connector: Any, checkpoint_path: Any = None, *rest: Any, **named: Any
    ) -> None:
        trainer, last, folders = connector.trainer, None, []
        for it in trainer.checkpoint_callbacks if trainer.state.fn == "fit" else ():
            if getattr(it, "save_top_k", 0) or getattr(it, "save_last", None):
                folders.append(it.dirpath)
            if getattr(it, "save_last", None) and it.dirpath:
                last = f"{it.dirpath}/{it.CHECKPOINT_NAME_LAST}{it.FILE_EXTENSION}"
        self._files.require_writable(folders)
        path = self._files.resumed(checkpoint_path, last)
        type(connector).resume_start(connector, path, *rest, **named)

    def setup_distributed(self) -> None:
        """Connects nothing: that is done, or this is the only process."""
        if dist.is_initialized():
            super().setup_distributed()

    def setup(self, trainer: Any) -> None:
        """Gives all workers the model of rank 0, and wraps the optimizers. Collective."""
        if dist.is_initialized() or trainer.state.fn == "fit":
            super().setup(trainer)
        else:
            self._package.strategies.ParallelStrategy.setup(self, trainer)
        loaded, self._loaded = self._loaded, None
        if loaded is not None and trainer.state.fn == "fit":
            loaded()

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Any:
        """Stacks the tensors of all workers, also if there is only one. Collective."""
        if dist.is_initialized() and (sync_grads or group not in (None, dist.group.WORLD)):
            return super().all_gather(tensor, group, sync_grads)
        self._trainings.waits.record()
        return tensor[None] if sync_grads else torch.stack(gathered(self.comm, tensor))

    def configure_ddp(self) -> None:
        """Leaves the model as it is."""

    def _setup_model(self, model: Any) -> Any:
        return model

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
                f"is None: {_SHARDING}"
            ) from error

    def model_to_device(self) -> None:
        check_whole(self.model, _SHARDING)
        super().model_to_device()

    def load_model_state_dict(self, checkpoint: Any, strict: bool = True) -> None:
        """Loads the model, and again after ``setup`` has given all workers that of rank 0."""
        self._loaded = partial(super().load_model_state_dict, checkpoint, strict)
        self._loaded()

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None
    ) -> None:
        """Saves the checkpoint of each rank, under the name that rank 0 has chosen. Collective.

        If ranks fail in different steps, or only some do, one of these saves its state for all.
        """
        if self._saver != "all":
            if self._saver == "this":
                self._files.remove_all(filepath, self.checkpoint_io)
                self.checkpoint_io.save_checkpoint(for_all(checkpoint), filepath, storage_options)
            return
        path = self._files.agree_on(filepath, self.checkpoint_io)
        checkpoint = {**checkpoint, STAMP: self._files.next_stamp(path)}
        keys = checkpoint.keys() & {"state_dict", "current_model_state", "optimizer_states"}
        # The flush changes the tensors of the checkpoint in place.
        before = self._flush_if_last(lambda: {key: checkpoint[key] for key in keys})
        is_flushed = before is not None and before.keys() >= keys
        if before is not None and is_flushed:
            own = {**checkpoint, **{key: before[key] for key in keys}}
            self.checkpoint_io.save_checkpoint(own, self._files.own(path), storage_options)
        elif self.comm.rank:
            self.checkpoint_io.save_checkpoint(checkpoint, self._files.own(path), storage_options)
        super().save_checkpoint(checkpoint, path, storage_options)
        # Only now, since the overwritten checkpoint needed it.
        if self.comm.rank == 0 and not is_flushed:
            self.checkpoint_io.remove_checkpoint(self._files.own(path))

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> Any:
        """Loads this worker's checkpoint, or that of rank 0 if there is no other. Collective.

        Raises:
            MismatchError: on every rank, if only some of the other ranks have one.
            CheckpointError: on every rank, if their files are from different runs.
        """
        load = partial(super().load_checkpoint, weights_only=weights_only)
        if (sent := self._files.from_first(checkpoint_path, load)) is not None:
            return sent
        path, own = self._files.find(checkpoint_path)
        module = self.lightning_module
        # For validation, ``setup`` gives all ranks the model of rank 0.
        if module is not None and module.trainer.state.fn != "fit":
            return load(own if own and self.comm.rank else path)
        checkpoint = load(own or path)
        if self._files.is_mixed(own or path, checkpoint.get(STAMP, "")):
            return self._files.send_first(path, load, f"{checkpoint_path} {INTERRUPTED}")
        return checkpoint


class _Sharded(_Hooks):
    """Saves the model as Lightning does, and next to it the shards of each rank."""

    def optimizer_state(self, optimizer: Any) -> Any:
        # torch.distributed.checkpoint can save only the inner optimizer.
        return super().optimizer_state(getattr(optimizer, "_optimizer", optimizer).optim)

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None
    ) -> None:
        if self._saver != "all":
            log.warning("no checkpoint is saved: it needs all ranks, and not all have failed here")
            return
        path = self._files.agree_on(filepath, self.checkpoint_io)
        own_state = partial(rank_state, [self.lightning_module], self.optimizers)
        before = self._flush_if_last(own_state)
        if before is not None:
            checkpoint["state_dict"] = self.lightning_module_state_dict()
        self.checkpoint_io.save_checkpoint(before or own_state(), self._files.own(path))
        super().save_checkpoint(checkpoint, path, storage_options)

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> Any:
        path, own = self._files.find(checkpoint_path)
        resumes = self.lightning_module.trainer.state.fn == "fit"
        with patched(self, _optimizers=[it.optim for it in self.optimizers if resumes]):
            checkpoint = super().load_checkpoint(path, weights_only)
        if own is not None and resumes:
            state = self.checkpoint_io.load_checkpoint(own, weights_only=True)
            load_rank_state(state, [self.lightning_module], self.optimizers)
        return checkpoint
