"""Local SGD with transformers' ``Trainer`` and its subclasses.

The trainer's accelerator gets the hooks of accelerate. Those here average the workers before an
evaluation and at the end, keep local steps free of collectives, and save the state of every rank.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from accelerate import PartialState
from accelerate.optimizer import AcceleratedOptimizer
from torch.utils.data import DistributedSampler, RandomSampler, SequentialSampler
from transformers import Trainer, TrainerCallback

from localsgd.checks import agreed
from localsgd.frameworks.accelerate import FSDP2, attach_accelerator
from localsgd.frameworks.accelerate_states import alone
from localsgd.frameworks.job import private_world
from localsgd.frameworks.patching import extend, patched
from localsgd.frameworks.rank_state import load_rank_state, rank_state
from localsgd.frameworks.shared_runs import SiteBatches
from localsgd.frameworks.statistics import Gather, Statistics
from localsgd.frameworks.streams import dividing_by_batch
from localsgd.frameworks.trainer_checkpoints import Checkpoint, find_checkpoint, rank_file
from localsgd.frameworks.trainings import Averaging, check_whole
from localsgd.torch import PostLocalSGDOptimizer, SharedDiLoCo, world

__all__ = ["LocalSGDTrainer", "private_world"]

# Ranks that differ in these would wait for each other in different places.
_SCHEDULE = (
    *("gradient_accumulation_steps", "eval_strategy", "save_strategy", "logging_strategy"),
    *("eval_on_start", "load_best_model_at_end", "include_num_input_tokens_seen"),
)
# Ranks that differ in these would train differently, or divide the samples inconsistently.
_TRAINING = (
    *("per_device_train_batch_size", "per_device_eval_batch_size", "learning_rate", "optim"),
    *("weight_decay", "adam_beta1", "adam_beta2", "max_grad_norm", "lr_scheduler_type"),
    *("warmup_steps", "dataloader_drop_last", "average_tokens_across_devices", "bf16", "fp16"),
)


def attach_trainer(trainer: Any, averaging: Averaging, *, deal: bool, gather: Gather) -> None:
    """``attach`` for a ``Trainer``. Collective."""
    statistics = _attach_accelerator(trainer, averaging, gather)
    extend(trainer, _Hooks)
    trainer._attach(statistics, deal=deal)


def _attach_accelerator(trainer: Any, averaging: Averaging, gather: Gather) -> Statistics:
    def check() -> Statistics:
        if trainer.args.deepspeed:
            raise ValueError(f"deepspeed must not be set with local SGD: {FSDP2}")
        if trainer.model is not None and not trainer.accelerator.is_fsdp2:
            check_whole(trainer.model, FSDP2)
        return Statistics(gather)

    statistics = agreed(world(), "trainers", check, lambda _: [f"gather={gather}"])
    has_started = trainer.is_in_train or trainer.state.global_step > 0
    attach_accelerator(trainer.accelerator, averaging, has_started=has_started)
    return statistics


class _Hooks(Trainer):
    """What a trainer needs besides the hooks of its accelerator.

    Attributes:
        comm: all ranks.
    """

    # Whether to divide the samples with a ``DistributedSampler``, instead of batch by batch.
    _interleaves = False
    _resumed: Checkpoint | None = None
    _takes_steps = False
    _flushed_step: int | None = None
    # The loader for training, as it was before accelerate divided it.
    _unprepared: Any = None

    def _attach(self, statistics: Statistics, *, deal: bool) -> None:
        self.comm, self._trainings = self.accelerator.comm, self.accelerator.trainings
        self._statistics, self._deals = statistics, deal
        self.accelerator.stays_local = lambda: self._is_local() and statistics.stays_local()
        self.add_callback(_Ends(self))

    @property
    def averaged(self) -> PostLocalSGDOptimizer | None:
        """The wrapped optimizer; None before training."""
        optimizer = self.optimizer
        inner = optimizer.optimizer if isinstance(optimizer, AcceleratedOptimizer) else optimizer
        return inner if isinstance(inner, PostLocalSGDOptimizer) else None

    def flush(self) -> None:
        """Averages the workers now, for example before evaluating or saving. Collective."""
        self._trainings.flush()

    def train(self, resume_from_checkpoint: Any = None, *others: Any, **by_name: Any) -> Any:
        """Trains like ``Trainer.train``. Collective.

        Args:
            resume_from_checkpoint: a checkpoint, or True for the last one that all ranks have.
            others, by_name: arguments of ``Trainer.train``.

        Raises:
            FileNotFoundError: if this rank has no such checkpoint.
            MismatchError: on every rank, if models, checkpoints or arguments differ.
        """
        found = find_checkpoint(self.comm, resume_from_checkpoint, self.args.output_dir)
        self._resumed, self._flushed_step = found, None
        interleaves = self._interleaves
        if found is not None and found.layout == "files":
            interleaves = self._saved_state(found)["interleaves"]
        elif found is not None and found.layout == "folders":
            interleaves = True
        with patched(self, _takes_steps=True, _interleaves=interleaves):
            return super().train(found and str(found.folder), *others, **by_name)

    def evaluate(self, *others: Any, **by_name: Any) -> Any:
        """Evaluates like ``Trainer.evaluate``; during training, the mean of the workers."""
        with self._evaluating("evaluate()"):
            return super().evaluate(*others, **by_name)

    def predict(self, *others: Any, **by_name: Any) -> Any:
        """Predicts like ``Trainer.predict``; during training, with the mean of the workers."""
        with self._evaluating("predict()"):
            return super().predict(*others, **by_name)

    def get_train_dataloader(self) -> Any:
        """The data loader of the trainer, which does not communicate."""

        def is_divided(loader: Any) -> bool:
            self._unprepared = loader
            return not self._deals or isinstance(loader.sampler, _Interleaved)

        with patched(self.accelerator, is_divided=is_divided), dividing_by_batch(self.accelerator):
            return super().get_train_dataloader()

    def get_batch_samples(self, *others: Any, **by_name: Any) -> Any:
        """The batches of a step and their number of tokens; a sharded worker counts together."""
        batches, tokens = super().get_batch_samples(*others, **by_name)
        counts = self.args.average_tokens_across_devices and torch.is_tensor(tokens)
        if counts and self.accelerator.is_fsdp2:
            mesh = self.accelerator.torch_device_mesh["dp_shard"]
            dist.all_reduce(tokens, group=mesh.get_group())
            tokens = tokens / mesh.size()
        return batches, tokens

    def store_flos(self) -> None:
        """Also combines the workers' statistics, since every log and checkpoint calls this."""
        self._statistics.combine(self, self.comm)
        super().store_flos()

    def _finalize_training(self, *others: Any, **by_name: Any) -> Any:
        # Before the callbacks at the end, which may save or evaluate the model.
        self._flush_once()
        return super()._finalize_training(*others, **by_name)

    def _run_epoch(self, **epoch: Any) -> Any:
        if not isinstance(self.averaged, SharedDiLoCo):
            return super()._run_epoch(**epoch)
        batches = SiteBatches(self, self.averaged, self._unprepared)
        self.add_callback(batches)
        try:
            # The store has the state from which a site resumes.
            with patched(self.args, save_only_model=True):
                return super()._run_epoch(**{**epoch, **batches.as_epoch()})
        finally:
            self.remove_callback(batches)

    def _is_local(self) -> bool:
        return self._takes_steps and not self._trainings.is_synchronous

    def _flush_once(self) -> None:
        """Averages the workers, unless they have taken no step since the last time."""
        if self._takes_steps and self._flushed_step != self.state.global_step:
            self.flush()
            self._flushed_step = self.state.global_step

    def _agreed_arguments(self) -> dict[str, Any]:
        steps = ("max_steps", "global_step", "eval_steps", "save_steps", "logging_steps")
        values = {name: getattr(self.state, name) for name in steps}
        return {**values, **{name: getattr(self.args, name) for name in _SCHEDULE}}

    def _training_arguments(self) -> dict[str, Any]:
        values = {name: getattr(self.args, name) for name in _TRAINING}
        seed = self.args.seed if self.args.data_seed is None else self.args.data_seed
        return {**values, "deal": self._deals, "data_seed or seed": self._deals and seed}

    @contextmanager
    def _evaluating(self, call: str) -> Iterator[None]:
        # A rank that does this alone gets an error here, instead of waiting in torch.distributed.
        self.comm.collect(None, label=f"{call}, which all ranks must call")
        self._flush_once()
        with patched(self, _takes_steps=False):
            yield

    def _get_train_sampler(self, *dataset: Any, **by_name: Any) -> Any:
        sampler = super()._get_train_sampler(*dataset, **by_name)
        is_plain = type(sampler) in (RandomSampler, SequentialSampler)
        if not (self._interleaves and self._deals and is_plain):
            return sampler
        seed = self.args.seed if self.args.data_seed is None else self.args.data_seed
        shuffle = isinstance(sampler, RandomSampler)
        return _Interleaved(sampler.data_source, self.comm.size, self.comm.rank, shuffle, seed)

    def _load_best_model(self) -> None:
        # Otherwise a round that is still running would change the model that is kept.
        self._flush_once()
        super()._load_best_model()
        self._trainings.restart()

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        folder = Path(self._get_output_dir(trial)) / f"checkpoint-{self.state.global_step}"
        folder.mkdir(parents=True, exist_ok=True)
        own = rank_file(folder, self.comm.rank)
        if self.args.save_only_model:
            own.touch()
        else:
            self._save_rank_state(own)
        label = f"the checkpoint of step {self.state.global_step}"
        stops = self.comm.collect(self.control.should_training_stop, label=label)
        # Without a shared file system, the first rank of each disk saves the model there.
        is_first = not any(rank_file(folder, rank).is_file() for rank in range(self.comm.rank))
        if self.args.save_only_model:
            self.comm.barrier()
            own.unlink()
        # The last checkpoint has the trained model. The ranks' files are from before this flush, so
        # that a resumed run continues as if it had not stopped.
        if any(stops):
            self._flush_once()
        saves_too = is_first and self.comm.rank > 0 and not self.accelerator.is_fsdp2
        with self._as_main_process() if saves_too else nullcontext():
            super()._save_checkpoint(model, trial)

    @contextmanager
    def _as_main_process(self) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(patched(self.args, save_on_each_node=True))
            stack.enter_context(patched(PartialState(), local_process_index=0))
            # ``save_pretrained`` would only write on rank 0.
            for module in self.model.modules():
                if hasattr(type(module), "should_save_on_this_rank"):
                    stack.enter_context(patched(module, should_save_on_this_rank=bool))
            yield

    def _save_rank_state(self, path: Path) -> None:
        scaler = self.accelerator.scaler
        state = {
            **rank_state([self.model], [self.optimizer]),
            "scheduler": self.lr_scheduler.state_dict(),
            "scaler": None if scaler is None else scaler.state_dict(),
            "interleaves": self._interleaves,
        }
        unfinished = path.with_suffix(".part")
        torch.save(state, unfinished)
        unfinished.replace(path)

    def _saved_state(self, checkpoint: Checkpoint) -> Any:
        path = rank_file(checkpoint.folder, self.comm.rank)
        return torch.load(path, map_location="cpu", weights_only=True, mmap=True)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        if not self.accelerator.is_fsdp2:
            super()._save_optimizer_and_scheduler(output_dir)
            return
        # torch.distributed.checkpoint can save only the inner optimizer.
        with patched(self, optimizer=self.optimizer.optimizer.optim):
            super()._save_optimizer_and_scheduler(output_dir)

    def _save_rng_state(self, output_dir: str) -> None:
        super()._save_rng_state(output_dir)
        # Only after this may rank 0 complete the checkpoint, and delete older ones.
        self.comm.barrier()

    def _load_optimizer_and_scheduler(self, checkpoint: str) -> None:
        found = self._resumed
        if isinstance(self.averaged, SharedDiLoCo):
            raise ValueError(
                "resume_from_checkpoint must not be set with SharedDiLoCo, which resumes the run "
                "in its store"
            )
        if found is None or found.layout != "files":
            if found is not None and found.layout == "folders":
                # Again, since all workers have got the model of rank 0 in the meantime.
                self._load_from_checkpoint(checkpoint)
            super()._load_optimizer_and_scheduler(checkpoint)
            return
        state = torch.load(rank_file(found.folder, self.comm.rank), "cpu", weights_only=True)
        load_rank_state(state, [self.model], [self.optimizer])
        self.lr_scheduler.load_state_dict(state["scheduler"])
        if state["scaler"] is not None and self.accelerator.scaler is not None:
            self.accelerator.scaler.load_state_dict(state["scaler"])

    def _load_scaler(self, checkpoint: str) -> None:
        if self._resumed is None or self._resumed.layout != "files":
            super()._load_scaler(checkpoint)

    def _load_rng_state(self, checkpoint: str) -> None:
        is_earlier = self._resumed is not None and self._resumed.layout == "folders"
        with alone(self.accelerator) if is_earlier else nullcontext():
            super()._load_rng_state(checkpoint)


class LocalSGDTrainer(_Hooks):
    """A ``Trainer`` that trains with local SGD.

        connect()                                     # before TrainingArguments
        args = TrainingArguments("run", max_steps=100)
        averaging = partial(LocalSGD, period=8)
        LocalSGDTrainer(model, args, train_dataset=data, averaging=averaging).train()

    It can be combined with another subclass: ``class Mine(LocalSGDTrainer, SFTTrainer)``.

    It is like ``attach(Trainer(…), averaging)``, with two differences. It divides samples as a
    ``DistributedSampler`` does. And each worker evaluates all of ``eval_dataset``, so one rank may
    call ``evaluate()`` alone.
    """

    _interleaves = True

    def __init__(
        self, *of_trainer: Any, averaging: Averaging, deal: bool = True, **by_name: Any
    ) -> None:
        """Collective.

        Args:
            of_trainer, by_name: arguments of ``Trainer``.
            averaging, deal: as in ``attach``.

        Raises:
            ValueError: with DeepSpeed or FSDP1.
        """
        args = by_name.get("args", of_trainer[1] if len(of_trainer) > 1 else None)
        size = private_world().size
        if args is not None and hasattr(args, "world_size"):
            if args.world_size != size:
                # They were made before the workers were connected, and must look again.
                del args._setup_devices
                _ = args.device
            # A single worker would take the other GPUs for ``DataParallel``.
            args._n_gpu = min(args.n_gpu, 1)
        super().__init__(*of_trainer, **by_name)
        self._attach(_attach_accelerator(self, averaging, "auto"), deal=deal)

    def create_optimizer(self, *model: Any) -> Any:
        """Makes the optimizer like ``Trainer``, and wraps it for local SGD. Collective."""
        made = super().create_optimizer(*model)
        if self.averaged is None and not self.accelerator.is_fsdp2:
            self._trainings.adopt(self.model)
            self.optimizer = self._trainings.wrap(made)
        return self.optimizer

    def train(self, resume_from_checkpoint: Any = None, *others: Any, **by_name: Any) -> Any:
        """Trains like ``Trainer.train``; True resumes the last checkpoint that all ranks have."""
        self._averages_tokens = self.args.average_tokens_across_devices
        with patched(self.args, average_tokens_across_devices=self._averages_tokens):
            return super().train(resume_from_checkpoint, *others, **by_name)

    def get_batch_samples(self, *others: Any, **by_name: Any) -> Any:
        """In a local step, a loss gets this worker's number of tokens, as in a single process."""
        if self._takes_steps and not self.accelerator.is_fsdp2:
            self.args.average_tokens_across_devices = self._averages_tokens and not self._is_local()
        return super().get_batch_samples(*others, **by_name)

    def is_local_process_zero(self) -> bool:
        """Whether this process prints; only rank 0 does."""
        return self.args.process_index == 0  # type: ignore[no-any-return]

    def _evaluate(self, *of_trainer: Any, **by_name: Any) -> Any:
        self._flush_once()
        return super()._evaluate(*of_trainer, **by_name)

    def _training_arguments(self) -> dict[str, Any]:
        return {}

    @contextmanager
    def _evaluating(self, call: str) -> Iterator[None]:
        # The evaluators of sentence-transformers always share their work among the ranks.
        if self.accelerator.is_fsdp2 or getattr(self, "evaluator", None) is not None:
            with super()._evaluating(call):
                yield
        else:
            with patched(self, _takes_steps=False), alone(self.accelerator):
                yield


class _Interleaved(DistributedSampler[int]):
    """Divides the samples itself, so accelerate must not divide its batches."""


class _Ends(TrainerCallback):
    """The collective operations at the start and end of training."""

    def __init__(self, trainer: _Hooks) -> None:
        self._trainer = trainer

    def on_train_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        values = {**self._trainer._agreed_arguments(), **self._trainer._training_arguments()}
        lines = [f"{name}={getattr(value, 'value', value)}" for name, value in values.items()]
        agreed(self._trainer.comm, "arguments of training", lambda: lines, list)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        # Before the collectives of ``Trainer``, in which a rank that stops alone would wait.
        if control.should_training_stop:
            label = f"the end of training after step {state.global_step}"
            self._trainer.comm.collect(None, label=label)

    def on_train_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        self._trainer._flush_once()
        self._trainer._trainings.waits.stop()
