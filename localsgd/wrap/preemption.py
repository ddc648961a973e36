"""Lets the trainers of transformers and Lightning stop all hosts at one step after ``SIGTERM``."""

from __future__ import annotations

import signal
import sys
import traceback
from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import ref

from localsgd.wrap.signals import Signals

_LIGHTNING = "lightning.pytorch", "pytorch_lightning"


def follow_trainers(signals: Signals, number: int, is_local: Callable[[], bool]) -> None:
    """Changes the calling trainer, if any. Call it when all ranks start a training."""
    if (trainer := _calling("transformers.trainer", "train")) is not None:
        _follow_transformers(trainer, signals, number)
    for package in _LIGHTNING:
        if (trainer := _calling(package, "_run")) is not None:
            _follow_lightning(trainer, signals, number, is_local)


def _calling(module: str, method: str) -> Any:
    """The ``Trainer`` of a module that is running this method, or None."""
    kind = getattr(sys.modules.get(module), "Trainer", ())
    for frame, _ in traceback.walk_stack(None):
        if frame.f_code.co_name == method and isinstance(frame.f_locals.get("self"), kind):
            return frame.f_locals["self"]
    return None


def _follow_transformers(trainer: Any, signals: Signals, number: int) -> None:
    """``enable_jit_checkpoint`` saves when a timer ends, which is at another step on each host."""
    for callback in trainer.callback_handler.callbacks:
        manager: Any = getattr(callback, "jit_manager", None)
        if hasattr(manager, "_enable_checkpoint"):
            enable = partial(_call_if_alive, type(manager)._enable_checkpoint, ref(manager))
            manager._enable_checkpoint = signals.common(f"checkpoint {number}", enable)


def _follow_lightning(
    trainer: Any, signals: Signals, number: int, is_local: Callable[[], bool]
) -> None:
    """Lightning spreads ``SIGTERM`` by a broadcast in its handler, and one before each batch."""
    connector, loop = trainer._signal_connector, trainer.fit_loop.epoch_loop
    if not hasattr(loop, "_broadcast_sigterm_tensor"):
        return
    broadcast = partial(type(loop)._broadcast_sigterm_tensor, loop)
    loop._broadcast_sigterm_tensor = _Unless(is_local, broadcast)
    stop = signals.common(f"stop {number}", partial(_call_if_alive, _stop, ref(connector)))
    handlers = getattr(signal.getsignal(signal.SIGTERM), "signal_handlers", [])
    for index, handler in enumerate(handlers):
        if handler == connector._sigterm_notifier_fn or isinstance(handler, _Unless):
            handlers[index] = _Unless(is_local, connector._sigterm_notifier_fn, stop)


def _stop(connector: Any) -> None:
    connector.received_sigterm = True


def _call_if_alive(function: Callable[[Any], None], owner: ref[Any]) -> None:
    """An action that never comes must not keep the trainer's model in memory."""
    if (alive := owner()) is not None:
        function(alive)


class _Unless:
    """Calls one of Lightning's functions, or another one in local steps."""

    def __init__(
        self,
        is_local: Callable[[], bool],
        original: Callable[..., None],
        replacement: Callable[..., None] = lambda: None,
    ) -> None:
        self._is_local = is_local
        self._original = original
        self._replacement = replacement

    def __call__(self, *arguments: Any) -> None:
        (self._replacement if self._is_local() else self._original)(*arguments)

    def __reduce__(self) -> tuple[Any, ...]:
        """A pickled or copied trainer has Lightning's function."""
        return partial, (self._original,)
