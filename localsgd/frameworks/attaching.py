"""``attach``: finds the framework of an object, and gives the object its hooks."""

from __future__ import annotations

import sys
from types import ModuleType

from localsgd.frameworks import lightning_hooks
from localsgd.frameworks.fabric import attach_fabric
from localsgd.frameworks.statistics import Gather
from localsgd.frameworks.trainings import Averaging


def attach[T](
    trainer: T,
    averaging: Averaging,
    *,
    deal: bool = True,
    gather: Gather = "auto",
    by_speed: bool = False,
    largest: int | None = None,
) -> T:
    """Makes a trainer use local SGD instead of DDP, and returns it. Collective.

        connect()                                     # before TrainingArguments or Accelerator
        trainer = SFTTrainer(model, args, train_dataset=data)
        attach(trainer, partial(DiLoCo, period=30, warmup_steps=100))
        trainer.train()

    The object gets a method ``flush()``, which averages the workers at once, and the attribute
    ``comm``; with Lightning's ``Trainer``, its strategy gets them.

    In a synchronous step, every token of all workers has the same weight in the loss. In a local
    step, each worker divides by its own number of tokens. In ``hyperparameter_search`` with optuna,
    all workers train each trial together.

    A sampler that yields only one worker's share needs no ``deal=False``: it is recognized by its
    length, and since the workers' indices differ. accelerate's ``gather_for_metrics`` gives each
    sample of a stream once if the loader has ``num_workers=0``, and warns otherwise.

    Rank 1 saves its state as ``checkpoint-10/localsgd_rank_1.pt`` in transformers,
    ``last.ckpt.rank-1`` in Lightning and Fabric, and ``state/rank-1`` in accelerate. Rank 0's files
    open with ``from_pretrained`` or ``load_from_checkpoint``. After a kill during a save,
    transformers resumes from the last checkpoint that rank 0 has finished.

    In Lightning, ``partial(LocalSGD, period=8, warmup_steps=100)`` replaces ``DDPStrategy``'s
    ``model_averaging_period=8`` and ``PostLocalSGDState(None, None, 100)``. The package may also be
    ``pytorch_lightning``.

    With ``SharedDiLoCo``, a site with ``max_steps`` leaves after that many. ``max_steps`` beyond
    the run, or with a warm-up and no ``rate=``, is refused.

    Args:
        trainer: a ``Trainer`` of transformers or any subclass, an ``Accelerator``, or a ``Trainer``
            or ``Fabric`` of Lightning. It must not have started training.
        averaging: wraps an optimizer in a method of ``localsgd.torch``. It is a method's class, a
            ``partial`` of one, or a function of the optimizer or of ``(optimizer, model)``.
        deal: whether transformers divides ``train_dataset`` among the workers; with False it is
            already this worker's part.
        gather: when transformers' ``accelerator.gather`` repeats this worker's tensor in a local
            step, instead of waiting for the others: "auto" for the statistics of ``Trainer``,
            ``SFTTrainer`` and ``DPOTrainer``, "own" for every caller, "all" for no statistics.
        by_speed: whether transformers gives larger batches to faster workers, and smaller ones to
            slower workers. Each step keeps its samples, and each worker its accumulation.
        largest: the most samples in a batch of this worker with ``by_speed``; None: no limit.

    Raises:
        TypeError: for another object, or an option that its framework does not have.
        ValueError: if the framework does not see all processes, has started training, or uses
            DeepSpeed or FSDP1.
        RuntimeError: if the version of the framework is not supported.
        MismatchError: on the other ranks, if only some raise that error.
    """
    if not callable(averaging):
        raise TypeError(
            "averaging must wrap an optimizer, as partial(LocalSGD, period=8) does, got "
            f"{averaging!r}"
        )
    if _package_of(trainer, "Trainer", "transformers.trainer"):
        from localsgd.frameworks.trainer_hooks import attach_trainer

        attach_trainer(
            trainer, averaging, deal=deal, gather=gather, by_speed=by_speed, largest=largest
        )
    elif by_speed or largest is not None:
        raise TypeError(
            "by_speed and largest are options for transformers' Trainer, got a "
            f"{type(trainer).__name__}: pass them to a ShardSampler, as the loader's batch_sampler"
        )
    elif not deal or gather != "auto":
        raise TypeError(
            f"deal and gather are options for transformers' Trainer, got a {type(trainer).__name__}"
        )
    elif _package_of(trainer, "Accelerator", "accelerate.accelerator"):
        from localsgd.frameworks.accelerate import attach_accelerator

        attach_accelerator(trainer, averaging)
    elif package := _package_of(trainer, "Trainer", "lightning.pytorch"):
        from localsgd.frameworks.lightning import LocalSGDStrategy

        lightning_hooks.attach_trainer(trainer, averaging, package, LocalSGDStrategy)
    elif package := _package_of(trainer, "Trainer", "pytorch_lightning"):
        lightning_hooks.attach_trainer(trainer, averaging, package, lightning_hooks.WholeHooks)
    elif package := _package_of(trainer, "Fabric", "lightning.fabric", "lightning_fabric"):
        attach_fabric(trainer, averaging, package)
    else:
        kind = type(trainer)
        raise TypeError(
            "attach needs a transformers.Trainer, an accelerate.Accelerator, or a Trainer or "
            f"Fabric of Lightning, got a {kind.__module__}.{kind.__name__}"
        )
    return trainer


def _package_of(value: object, name: str, *modules: str) -> ModuleType | None:
    """The module whose class of this name the value has, if any; it imports nothing."""
    imported = (sys.modules[module] for module in modules if module in sys.modules)
    return next((it for it in imported if isinstance(value, getattr(it, name))), None)
