"""``attach``: finds the framework of an object, and gives the object its hooks."""

from __future__ import annotations

import sys
from importlib import import_module
from types import ModuleType
from typing import TypeVar

from localsgd.frameworks.statistics import Gather
from localsgd.frameworks.trainings import Averaging

T = TypeVar("T")


def attach(trainer: T, averaging: Averaging, *, deal: bool = True, gather: Gather = "auto") -> T:
    """Makes a trainer use local SGD instead of DDP, and returns it. Collective.

        connect()                                     # before TrainingArguments or Accelerator
        trainer = SFTTrainer(model, args, train_dataset=data)
        attach(trainer, partial(DiLoCo, period=30, warmup_steps=100))
        trainer.train()

    The object gets a method ``flush()``, which averages the workers at once, and the attribute
    ``comm``; with Lightning, its strategy gets them.

    Args:
        trainer: a ``Trainer`` of transformers or any subclass, an ``Accelerator``, or a ``Trainer``
            of Lightning. It must not have started training.
        averaging: wraps an optimizer in a method of ``localsgd.torch``. It is a method's class, a
            ``partial`` of one, or a function of the optimizer or of ``(optimizer, model)``.
        deal: whether transformers divides ``train_dataset`` among the workers; with False it is
            already this worker's part.
        gather: when transformers' ``accelerator.gather`` repeats this worker's tensor in a local
            step, instead of waiting for the others: "auto" for the statistics of ``Trainer``,
            ``SFTTrainer`` and ``DPOTrainer``, "own" for every caller, "all" for no statistics.

    Raises:
        TypeError: for another object, or an option that its framework does not have.
        ValueError: if the framework does not see all processes, has started training, or uses
            DeepSpeed or FSDP1.
        MismatchError: on the other ranks, if only some raise that error.
    """
    if not callable(averaging):
        raise TypeError(
            "averaging must wrap an optimizer, as partial(LocalSGD, period=8) does, got "
            f"{averaging!r}"
        )
    if _is_instance(trainer, "transformers.trainer", "Trainer"):
        _module("transformers").attach_trainer(trainer, averaging, deal=deal, gather=gather)
    elif not deal or gather != "auto":
        raise TypeError(
            f"deal and gather are options for transformers' Trainer, got a {type(trainer).__name__}"
        )
    elif _is_instance(trainer, "accelerate.accelerator", "Accelerator"):
        _module("accelerate").attach_accelerator(trainer, averaging)
    elif _is_instance(trainer, "lightning.pytorch", "Trainer"):
        _module("lightning").attach_trainer(trainer, averaging)
    else:
        kind = type(trainer)
        raise TypeError(
            "attach needs a transformers.Trainer, an accelerate.Accelerator or a "
            f"lightning.pytorch.Trainer, got a {kind.__module__}.{kind.__name__}"
        )
    return trainer


def _is_instance(value: object, module: str, name: str) -> bool:
    """``isinstance`` that imports nothing."""
    return module in sys.modules and isinstance(value, getattr(sys.modules[module], name))


def _module(framework: str) -> ModuleType:
    return import_module(f"localsgd.frameworks.{framework}")
