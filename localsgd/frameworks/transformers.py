"""Local SGD with transformers' ``Trainer``.

Each worker is a single process for the ``Trainer``, so it does not wrap the model in DDP. This
subclass divides the data, lets only rank 0 log, and saves a checkpoint for each worker.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeAlias

from accelerate import PartialState
from torch.optim import Optimizer
from torch.utils.data import DistributedSampler
from transformers import Trainer, TrainerCallback
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from localsgd.checks import agreed
from localsgd.frameworks.hiding import check_settings, check_whole, device_instead_of, private_world
from localsgd.torch import PostLocalSGDOptimizer, adopt

__all__ = ["LocalSGDTrainer", "private_world"]

Averaging: TypeAlias = "Callable[[Optimizer], PostLocalSGDOptimizer]"


class LocalSGDTrainer(Trainer):
    """A ``Trainer`` that trains with local SGD.

        comm = private_world()                        # before TrainingArguments
        args = TrainingArguments("run", max_steps=100)
        averaging = partial(LocalSGD, period=8)
        LocalSGDTrainer(model, args, train_dataset=data, averaging=averaging).train()

    It can be combined with another subclass: ``class Mine(LocalSGDTrainer, SFTTrainer)``.

    All workers start with the parameters of rank 0 and get the same number of different samples.
    They also average before each evaluation and at the end of training, so that all evaluate the
    same model; each evaluates all of ``eval_dataset``. Only rank 0 logs, with its own losses.
    During training each worker saves its own checkpoints, rank 0 in ``output_dir`` and the others
    in ``output_dir/rank-1`` and so on, so that training continues bit for bit.

    Attributes:
        comm: the workers.
        averaged: the wrapped optimizer; None before training.
    """

    def __init__(
        self, *of_trainer: Any, averaging: Averaging, deal: bool = True, **by_name: Any
    ) -> None:
        """Not collective.

        Args:
            of_trainer, by_name: arguments of ``Trainer``.
            averaging: wraps an optimizer, as in ``partial(LocalSGD, period=8)``.
            deal: divide ``train_dataset`` among the workers. With False it is already this worker's
                part; a stream, which has no length, needs this.

        Raises:
            ValueError: if transformers has already started torch.distributed. Call
                ``private_world()`` before you make ``TrainingArguments``. Also with FSDP.
        """
        args = by_name.get("args", of_trainer[1] if len(of_trainer) > 1 else None)
        check_settings("fsdp", bool(getattr(args, "fsdp", None)))
        self.comm = private_world()
        state = PartialState()
        if state.use_distributed:
            raise ValueError(
                "call private_world() before you make TrainingArguments, which has already "
                f"started process {state.process_index} of {state.num_processes} for DDP"
            )
        # Local rank 0, so that each worker saves; but only rank 0 of the job is the main process.
        state.process_index = self.comm.rank
        self._averaging, self._divides_data = averaging, deal
        self.averaged: PostLocalSGDOptimizer | None = None
        super().__init__(*of_trainer, **by_name)
        if self.model is not None:
            check_whole(self.model)
        # Otherwise only rank 0 reads streams, for all processes that accelerate knows: one.
        self.accelerator.dataloader_config.dispatch_batches = False
        self.add_callback(_TrainingEnds(self))

    def train(
        self, resume_from_checkpoint: str | bool | None = None, *others: Any, **by_name: Any
    ) -> Any:
        """Trains like ``Trainer.train``. Collective.

        Args:
            resume_from_checkpoint: the checkpoint of rank 0, from which the others find theirs;
                True for the last one that all workers have.
            others, by_name: arguments of ``Trainer.train``.

        Raises:
            FileNotFoundError: if this rank has no such checkpoint.
            MismatchError: on every rank, if models, checkpoints or numbers of steps differ.
        """
        if self.model is not None:
            adopt(self.model)
        found = self._own_checkpoint(resume_from_checkpoint)
        return super().train(found, *others, **by_name)

    def create_accelerator_and_postprocess(self) -> None:
        """Like that of ``Trainer``, on this worker's device."""
        # A single process would take the first GPU, and the others for ``DataParallel``.
        device = device_instead_of(self.args.device)
        self.args._setup_devices, self.args._n_gpu = device, min(self.args.n_gpu, 1)
        super().create_accelerator_and_postprocess()
        PartialState().device = self.accelerator.state.device = device

    def create_optimizer(self, *model: Any) -> Any:
        """Makes the optimizer like ``Trainer``, and wraps it for local SGD."""
        made = super().create_optimizer(*model)
        if self.averaged is None:
            given = isinstance(made, PostLocalSGDOptimizer)
            self.averaged = made if given else self._averaging(made)
            self.optimizer = self.averaged
        return self.optimizer

    def get_train_dataloader(self) -> Any:
        """The data loader of ``Trainer``, for this worker's samples.

        Raises:
            ValueError: if the data cannot be divided among the workers.
        """
        strategy = self.args.train_sampling_strategy
        can_be_dealt = hasattr(self.train_dataset, "__len__")
        if self._divides_data and not (can_be_dealt and strategy in ("random", "sequential")):
            raise ValueError(
                "to be divided among workers, train_dataset must have a length and be read in "
                f"random or sequential order, got a {type(self.train_dataset).__name__} and "
                f"train_sampling_strategy={strategy!r}: divide it yourself and pass deal=False"
            )
        return super().get_train_dataloader()

    def is_local_process_zero(self) -> bool:
        """Whether this process prints; only rank 0 does."""
        return self.comm.rank == 0

    def flush(self) -> None:
        """Averages the workers now, for example before evaluating or saving. Collective."""
        if self.averaged is not None:
            self.averaged.flush()

    def _get_train_sampler(self, train_dataset: Any = None) -> Any:
        if not self._divides_data:
            return super()._get_train_sampler(train_dataset)
        dataset = self.train_dataset if train_dataset is None else train_dataset
        shuffle = self.args.train_sampling_strategy == "random"
        seed = self.args.seed if self.args.data_seed is None else self.args.data_seed
        return DistributedSampler(
            dataset, self.comm.size, self.comm.rank, shuffle=shuffle, seed=seed
        )

    def _evaluate(self, *of_trainer: Any, **by_name: Any) -> Any:
        self.flush()
        return super()._evaluate(*of_trainer, **by_name)

    def _load_best_model(self) -> None:
        # Otherwise a round that is still running would change the model that is kept.
        self.flush()
        super()._load_best_model()

    def _get_output_dir(self, trial: Any) -> str:
        return str(self._own_folder(Path(super()._get_output_dir(trial))))

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        with _every_worker_saves(self.args):
            super()._save_checkpoint(model, trial)

    def _own_folder(self, folder: Path) -> Path:
        return folder / f"rank-{self.comm.rank}" if self.comm.rank else folder

    def _own_checkpoint(self, given: str | bool | None) -> str | None:
        """The checkpoint from which this rank continues, with the same step on all ranks."""
        if given is True:
            steps = self.comm.collect(_steps_in(self._own_folder(Path(self.args.output_dir))))
            common = set.intersection(*map(set, steps))
            last = f"{PREFIX_CHECKPOINT_DIR}-{max(common, default=0)}"
            given = str(Path(self.args.output_dir) / last)

        def prepare() -> str | None:
            if not given:
                return None
            checkpoint = Path(str(given)).expanduser()
            path = self._own_folder(checkpoint.parent) / checkpoint.name
            if not path.is_dir():
                raise FileNotFoundError(
                    "resume_from_checkpoint must name a checkpoint that every rank has, but that "
                    f"of rank {self.comm.rank} is missing: {path}"
                )
            return str(path)

        return agreed(
            self.comm, "checkpoints", prepare, lambda path: [str(path and Path(path).name)]
        )


class _TrainingEnds(TrainerCallback):
    """The collective operations at the start and end of training."""

    def __init__(self, trainer: LocalSGDTrainer) -> None:
        self._trainer = trainer

    def on_train_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        numbers = {
            "max_steps": state.max_steps,
            "global_step": state.global_step,
            "eval_strategy": f"{args.eval_strategy} {state.eval_steps}",
            "save_strategy": f"{args.save_strategy} {state.save_steps}",
            "gradient_accumulation_steps": args.gradient_accumulation_steps,
        }
        lines = [f"{name}={value}" for name, value in numbers.items()]
        agreed(self._trainer.comm, "arguments of training", lambda: lines, list)

    def on_train_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        # If only this rank stops, the others get an error that says so.
        self._trainer.comm.collect(
            None, label=f"the end of training after step {state.global_step}"
        )
        self._trainer.flush()


@contextmanager
def _every_worker_saves(args: Any) -> Iterator[None]:
    before, args.save_on_each_node = args.save_on_each_node, True
    try:
        yield
    finally:
        args.save_on_each_node = before


def _steps_in(folder: Path) -> list[int]:
    """The steps of the checkpoints in a folder."""
    names = [entry.name for entry in os.scandir(folder)] if folder.is_dir() else []
    numbers = [name.removeprefix(f"{PREFIX_CHECKPOINT_DIR}-") for name in names]
    return [int(number) for number in numbers if number.isdigit()]
