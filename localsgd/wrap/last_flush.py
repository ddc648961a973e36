"""Merges the hosts' models when a trainer ends its training, which all its ranks are known to do.

So the model that the program then saves or evaluates has the last steps of all hosts.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import Any

from localsgd.wrap.callers import LIGHTNING_PACKAGES, calling_lightning, calling_transformers
from localsgd.wrap.training import Training

Newest = Callable[[], Training | None]


def flush_at_end(newest: Newest) -> None:
    """Gives the calling trainer, if any, a callback that flushes the newest training."""
    if (trainer := calling_transformers()) is not None:
        base = import_module("transformers").TrainerCallback
        _add(trainer.callback_handler.callbacks, (_TransformersFlush, base), newest)
    for package in LIGHTNING_PACKAGES:
        if (trainer := calling_lightning(package)) is not None:
            _add(trainer.callbacks, (_Flush, import_module(package).Callback), newest)


class _Flush:
    """The part that the callbacks of both trainers have in common."""

    def __init__(self, newest: Newest) -> None:
        self._newest = newest

    def on_train_end(self, *arguments: Any, **options: Any) -> None:
        if (training := self._newest()) is not None:
            training.flush()

    def __reduce__(self) -> tuple[Any, ...]:
        """A pickled or copied trainer has a callback that does nothing."""
        return type(self).__bases__[-1], ()


class _TransformersFlush(_Flush):
    def on_step_end(self, arguments: Any, state: Any, *others: Any, **options: Any) -> None:
        """The last evaluation and checkpoint come before the end of the training."""
        if state.global_step >= state.max_steps:
            super().on_train_end()

    def on_train_end(self, arguments: Any, state: Any, *others: Any, **options: Any) -> None:
        if not (arguments.load_best_model_at_end and state.best_model_checkpoint):
            super().on_train_end()
        elif (training := self._newest()) is not None:
            # A flush would add the result of a running round to the model that it has loaded.
            training.figures.merged_step = training.figures.steps


def _add(callbacks: list[Any], bases: tuple[type, type], newest: Newest) -> None:
    """It comes first, since other callbacks may save the model."""
    if not any(isinstance(callback, _Flush) for callback in callbacks):
        callbacks.insert(0, type("LocalSGDFlush", bases, {})(newest))
