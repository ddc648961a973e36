"""Lets the trainers of transformers and Lightning stop all hosts at one step after ``SIGTERM``."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import ref

from localsgd.comm.support.patches import Feature
from localsgd.torch.distributed.versions import is_older
from localsgd.wrap import ranks
from localsgd.wrap.callers import LIGHTNING_PACKAGES, calling_lightning, calling_transformers
from localsgd.wrap.signals import Signals

_JIT = "transformers.trainer_jit_checkpoint"
_TRANSFORMERS = Feature(
    "wrap: the JIT checkpoints of transformers",
    lost="in local steps, each host tries to save at its own step after SIGTERM, and may hang",
    overrides={f"{_JIT}:CheckpointManager": ["_enable_checkpoint"]},
    attributes={_JIT: ["jit_manager"]},
)
_LIGHTNING = {
    package: Feature(
        f"wrap: SIGTERM in {package}",
        lost="Lightning may communicate in each local step, and hang after SIGTERM",
        overrides={
            f"{package}.loops:_TrainingEpochLoop": ["_broadcast_sigterm_tensor"],
            f"{package}.trainer.connectors.signal_connector:_SignalConnector": [
                "_sigterm_notifier_fn"
            ],
        },
        attributes={
            f"{package}.trainer.trainer:Trainer": ["_signal_connector", "_run"],
            f"{package}.trainer.connectors.signal_connector": [
                "received_sigterm",
                "signal_handlers",
            ],
        },
    )
    for package in LIGHTNING_PACKAGES
}


def check_trainers() -> None:
    """Tells the other ranks what the calling trainer lacks; call it before they meet."""
    results = [feature.check() for feature in _calling_trainers()]
    if not all(results):
        ranks.announce()


def follow_trainers(signals: Signals, number: int, is_local: Callable[[], bool]) -> None:
    """Changes the calling trainer, if any. Call it when all ranks start a training."""
    trainer = calling_transformers()
    if trainer is not None and (not _has_builtin_jit(trainer) or ranks.all_have(_TRANSFORMERS)):
        _follow_transformers(trainer, signals, number)
    for feature, trainer in _calling_trainers().items():
        if feature is not _TRANSFORMERS and ranks.all_have(feature):
            _follow_lightning(trainer, signals, number, is_local)


def _calling_trainers() -> dict[Feature, Any]:
    """Those that react to ``SIGTERM``."""
    trainers = {}
    trainer = calling_transformers()
    if trainer is not None and _has_builtin_jit(trainer):
        trainers[_TRANSFORMERS] = trainer
    for package, feature in _LIGHTNING.items():
        trainer = calling_lightning(package)
        if trainer is None:
            continue
        # Lightning began to broadcast the signal in a release of 2.5.
        is_new = not is_older(sys.modules[package].__version__, "2.6")
        if is_new or hasattr(trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor"):
            trainers[feature] = trainer
    return trainers


def _has_builtin_jit(trainer: Any) -> bool:
    """A program may bring its own manager instead, as it must with transformers 4."""
    if managers := _jit_managers(trainer):
        return any(type(manager).__module__ == _JIT for manager in managers)
    return bool(getattr(trainer.args, "enable_jit_checkpoint", False))


def _jit_managers(trainer: Any) -> list[Any]:
    callbacks = trainer.callback_handler.callbacks
    return [
        callback.jit_manager for callback in callbacks if getattr(callback, "jit_manager", None)
    ]


def _follow_transformers(trainer: Any, signals: Signals, number: int) -> None:
    """``enable_jit_checkpoint`` saves when a timer ends, which is at another step on each host."""
    for manager in _jit_managers(trainer):
        if not hasattr(manager, "_enable_checkpoint"):
            continue
        enable = partial(_call_if_alive, type(manager)._enable_checkpoint, ref(manager))
        manager._enable_checkpoint = signals.common(f"checkpoint {number}", enable)


def _follow_lightning(
    trainer: Any, signals: Signals, number: int, is_local: Callable[[], bool]
) -> None:
    """Lightning spreads ``SIGTERM`` by a broadcast in its handler, and one before each batch."""
    connector, loop = trainer._signal_connector, trainer.fit_loop.epoch_loop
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
