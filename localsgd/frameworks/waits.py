"""Warns if a framework makes workers wait for each other in every local step.

Frameworks and their users call torch.distributed directly, so for the first local steps rank 0
wraps the collectives of its process groups, and records who calls them.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from torch.optim import Optimizer

from localsgd.comm import Communicator
from localsgd.torch.distributed.collectives import caller, watching

# Only what happens in each of these steps is named, so that a log line or an evaluation is not.
_STEPS = 3
# By the beginning of the caller's module and function.
_REMEDIES = {
    "transformers.trainer:_maybe_log": "make logging_steps a multiple of the period",
    "transformers.trainer:store_flos": "make logging_steps a multiple of the period",
    "transformers.trainer:": 'pass gather="auto" to attach',
    "accelerate.data_loader:": (
        "seed any shuffling equally on all ranks and set dispatch_batches=False, so that each "
        "worker reads its batches"
    ),
    "trl.trainer.grpo_trainer:": "this cannot be avoided, since GRPO compares all workers' rewards",
    "lightning.pytorch.trainer.": "log with on_step=False, or without sync_dist",
    "pytorch_lightning.trainer.": "log with on_step=False, or without sync_dist",
    "sentence_transformers.": "pass gather_across_devices=False to the loss",
    "": (
        "do this only in steps with a round; if a trainer of transformers gathers only statistics, "
        'pass gather="own" to attach'
    ),
}

# Puts torch's collectives back. A training may end while it is watched, so the next one does this.
_WRAPPERS = ExitStack()


class Waits:
    """Watches the first local steps of a training, and warns at most once."""

    def __init__(self, comm: Communicator) -> None:
        self._size, self._is_done = comm.size, comm.rank > 0 or comm.size == 1
        self._hooks = ExitStack()
        # For each step so far, the places that have called a collective, with their remedies.
        self._steps: list[dict[str, str]] = []

    def watch(self, optimizer: Optimizer, is_synchronous: Callable[[], bool]) -> None:
        """Starts to watch the steps of an optimizer; ``is_synchronous`` is about the next one."""

        def after_step(*unused: Any) -> None:
            if self._is_done:
                return
            if is_synchronous():
                self._pause()
            elif len(self._steps) < _STEPS:
                if not self._steps:
                    _WRAPPERS.close()
                    _WRAPPERS.enter_context(watching(self._size, self._run))
                self._steps.append({})
            else:
                self._warn()

        if not self._is_done:
            self._hooks.callback(optimizer.register_step_post_hook(after_step).remove)

    def record(self) -> None:
        """Records that the caller waits for all workers."""
        if self._steps and (frame := caller()) is not None:
            code = frame.f_code
            name = f"{frame.f_globals.get('__name__', '')}:{code.co_name}"
            remedy = next(it for key, it in _REMEDIES.items() if name.startswith(key))
            self._steps[-1][f"{code.co_name} in {Path(code.co_filename).name}"] = remedy

    def stop(self) -> None:
        """Stops watching the current optimizer."""
        self._pause()
        self._hooks.close()

    def _pause(self) -> None:
        self._steps = []
        _WRAPPERS.close()

    def _run(self, collective: Callable[[], Any]) -> Any:
        self.record()
        return collective()

    def _warn(self) -> None:
        first, *others = self._steps
        self._is_done = True
        self._pause()
        places: dict[str, list[str]] = {}
        for place, remedy in first.items():
            if all(place in step for step in others):
                places.setdefault(remedy, []).append(place)
        if places:
            found = ". ".join(f"For {', '.join(at)}: {remedy}" for remedy, at in places.items())
            warnings.warn(
                f"workers wait for each other in every local step, because of collectives. {found}",
                stacklevel=2,
            )
