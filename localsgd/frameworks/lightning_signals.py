"""Delays what Lightning does on a signal until all ranks are at one step.

Lightning saves inside the handler of Slurm's signal, and stops at each rank's next batch after
SIGTERM. Between rounds, that would save every rank at another step.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from localsgd.comm import Communicator
from localsgd.frameworks.stopping import Saver, Stopping
from localsgd.operations.checkpoint import protect_children

_REQUEUE, _TERMINATE = "requeue", "terminate"


class Signals:
    """The signals and the exception of one ``fit``."""

    def __init__(self, trainer: Any, comm: Communicator) -> None:
        """Collective; it must come before Lightning installs its handlers."""
        self._trainer, self._stopping = trainer, Stopping(comm)
        self._saver: Saver | None = None
        connector, loop = trainer._signal_connector, trainer.fit_loop.epoch_loop
        connector._sigterm_notifier_fn = partial(self._record, _TERMINATE)
        connector._slurm_sigusr_handler_fn = partial(self._record, _REQUEUE)
        loop.on_advance_end = partial(self._end_batch, partial(type(loop).on_advance_end, loop))
        if _saves_on_signal(trainer):
            protect_children()

    @property
    def saver(self) -> Saver:
        """Who writes a checkpoint now. After an exception, the first use waits for other ranks."""
        if not self._trainer.interrupted or _TERMINATE in self._stopping.reasons:
            return "all"
        if self._saver is None:
            self._saver = self._stopping.after_exception(self._trainer.global_step)
        return self._saver

    def close(self) -> None:
        """Gives the trainer its own methods back. Not collective."""
        self._stopping.close()
        connector = self._trainer._signal_connector
        del connector._sigterm_notifier_fn, connector._slurm_sigusr_handler_fn
        del self._trainer.fit_loop.epoch_loop.on_advance_end

    def _record(self, reason: str, *unused: Any) -> None:
        self._stopping.request(reason)

    def _end_batch(self, end: Callable[..., None], *arguments: Any) -> None:
        connector = self._trainer._signal_connector
        # A checkpoint has no accumulated gradients.
        is_step = not self._trainer.fit_loop.epoch_loop._should_accumulate()
        reasons = self._stopping.after_step() if is_step else []
        if _REQUEUE in reasons:
            number = self._trainer._accelerator_connector.cluster_environment.requeue_signal
            type(connector)._slurm_sigusr_handler_fn(connector, number, None)
        if _TERMINATE in reasons:
            connector.received_sigterm = True
        end(*arguments)


def _saves_on_signal(trainer: Any) -> bool:
    environment = trainer._accelerator_connector.cluster_environment
    return getattr(environment, "auto_requeue", False) or any(
        getattr(it, "save_on_exception", False) or type(it).__name__ == "OnExceptionCheckpoint"
        for it in trainer.callbacks
    )
