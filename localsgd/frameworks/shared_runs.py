"""Lets a trainer of transformers be one site of a run with ``SharedDiLoCo``.

The run divides the samples among the sites, so it also decides when training ends, and how far the
epoch and the schedule of the learning rate are.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from torch.optim.lr_scheduler import LambdaLR
from transformers import TrainerCallback

from localsgd.comm.support.log import log
from localsgd.torch import SharedDiLoCo

# More steps than any site takes.
_ENDLESS = 2**40


def _check_length(trainer: Any, batches: int, *, has_rate: bool) -> None:
    """Raises ValueError for a length or a schedule that the run cannot follow; else may warn."""
    args = trainer.args
    if args.max_steps <= 0:
        return
    per_step = args.gradient_accumulation_steps * args.world_size
    steps = math.ceil(args.num_train_epochs * batches / per_step)
    epochs = args.max_steps * per_step / batches
    problem, remedy = "", f"for a run of max_steps, pass num_train_epochs={epochs:.4g} instead"
    if args.max_steps > steps:
        problem = f"the run has only {steps} steps"
    elif args.get_warmup_steps(args.max_steps) and not has_rate:
        problem = "the warm-up would take that share of the whole run"
    if problem:
        raise ValueError(
            "with SharedDiLoCo, num_train_epochs is the length of the run, and max_steps only ends "
            f"this job, got max_steps={args.max_steps}, with which {problem}: {remedy}"
        )
    if args.process_index == 0 and args.max_steps < steps:
        log.warning(
            f"this job leaves after max_steps={args.max_steps}, while the run and the schedule of "
            f"its learning rate last {steps} such steps: {remedy}"
        )


def _epochs_of(args: Any, training: SharedDiLoCo) -> float:
    """The length of the run. Collective."""
    epochs: float = args.num_train_epochs
    if epochs % 1 == 0 or training._site.whole_epochs() != math.ceil(epochs):
        return epochs
    if args.process_index == 0:
        log.warning(
            f"an older version has started this run, and rounded num_train_epochs={epochs:g} up: "
            f"it continues for {math.ceil(epochs)} epochs in all"
        )
    return math.ceil(epochs)


class SiteBatches(TrainerCallback):
    """The batches of a site, as one long epoch of its trainer."""

    def __init__(self, trainer: Any, training: SharedDiLoCo, loader: Any) -> None:
        """``loader`` is the trainer's ``DataLoader``, before accelerate has prepared it."""
        self._trainer, self._training, self._loader = trainer, training, loader
        _check_length(trainer, len(loader), has_rate=training.rate is not None)
        self._epochs, self._steps = _epochs_of(trainer.args, training), trainer.state.max_steps
        self._epoch: int | None = None

    def as_epoch(self) -> dict[str, Any]:
        """The arguments with which ``Trainer`` runs an epoch of these batches."""
        accumulated = self._trainer.args.gradient_accumulation_steps
        return {
            "train_dataloader": self,
            "steps_in_epoch": _ENDLESS * accumulated,
            "num_update_steps_per_epoch": _ENDLESS,
        }

    def __iter__(self) -> Iterator[Any]:
        args = self._trainer.args
        self._overrule_scheduler()
        self._training._allows_scheduler = True
        yield from self._training.batches(
            self._loader,
            epochs=self._epochs,
            seed=args.seed if args.data_seed is None else args.data_seed,
            shuffle=args.train_sampling_strategy != "sequential",
            accumulate=args.gradient_accumulation_steps,
        )
        control = self._trainer.control
        control.should_training_stop, self._trainer.state.epoch = True, self._epochs
        control.should_save = args.save_strategy in ("steps", "epoch")

    def _overrule_scheduler(self) -> None:
        """Lets ``rate=`` replace the values of the scheduler that every trainer has."""
        for group in self._training.param_groups:
            group.pop("scheduled_lr", None)

    def on_step_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        if self._epoch is None:
            self._epoch = int(self._training.progress * self._epochs)
        scheduler = self._trainer.lr_scheduler
        if self._training.rate is None and isinstance(scheduler, LambdaLR):
            step = min(int(self._training.progress * self._steps), self._steps - 1)
            parts = zip(
                self._training.param_groups, scheduler.base_lrs, scheduler.lr_lambdas, strict=True
            )
            for group, rate, factor in parts:
                group["lr"] = rate * factor(step)
            scheduler._last_lr = [group["lr"] for group in self._training.param_groups]
        # A site that loses some of its steps needs more than the trainer has planned.
        if args.max_steps <= 0:
            state.max_steps = max(state.max_steps, state.global_step + 2)

    def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        self._overrule_scheduler()
        state.epoch = self._training.progress * self._epochs
        # The trainer itself only sees the end of the last epoch.
        if (self._epoch or 0) < int(state.epoch) < self._epochs:
            self._epoch = int(state.epoch)
            control.should_log |= args.logging_strategy == "epoch"
            control.should_evaluate |= (
                args.eval_strategy == "epoch" and state.epoch >= args.eval_delay
            )
            control.should_save |= args.save_strategy == "epoch"

    def on_log(self, args: Any, state: Any, control: Any, logs: Any, **others: Any) -> None:
        if "loss" in logs:
            self._training.record_loss(logs["loss"])

    def on_epoch_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Leaves the run, also if the trainer has stopped before its end."""
        control.should_training_stop = True
        self._training.close()
