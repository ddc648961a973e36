"""Lets trainers of transformers compute their statistics without waiting for other workers.

In a local step, ``accelerator.gather`` returns this worker's tensor once for each worker. Sums and
means are then those that the job would have if all workers were like this one. Before the trainer
logs, which communicates anyway, they are averaged over the workers.
"""

from __future__ import annotations

import json
import sys
import traceback
from typing import Any, Literal, TypeAlias, get_args

import numpy as np
from torch import Tensor

from localsgd.comm import Communicator

Gather: TypeAlias = Literal["auto", "all", "own"]

# It counts the tokens by which the loss is divided, which in a local step are the worker's own.
_COUNTING = ("transformers.trainer", "_get_num_items_in_batch")
# Functions that gather only for the log.
_LOGGING = {
    ("transformers.trainer", "_track_num_input_tokens"),
    ("transformers.trainer", "_inner_training_loop"),  # counts the tokens in version 4
    ("trl.trainer.sft_trainer", "compute_loss"),
    ("trl.trainer.dpo_trainer", "_compute_loss"),
}


class Statistics:
    """Decides which gathers of one trainer stay local, and combines their results later."""

    def __init__(self, gather: Gather) -> None:
        if gather not in get_args(Gather):
            raise ValueError(f"gather must be one of {get_args(Gather)}, got {gather!r}")
        self.gather, self._is_own = gather, False

    def stays_local(self, *, counts_locally: bool = True) -> bool:
        """Whether the function that calls ``gather`` in a local step needs no other worker."""
        frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
        callers = ((it.f_globals.get("__name__", ""), it.f_code.co_name) for it in frames)
        caller = next(it for it in callers if not it[0].startswith(("localsgd.", "accelerate.")))
        if caller == _COUNTING and not counts_locally:
            return False
        stays = self.gather == "own" or (self.gather == "auto" and caller in _LOGGING)
        self._is_own |= stays
        return stays or caller == _COUNTING

    def combine(self, trainer: Any, comm: Communicator) -> None:
        """Gives a trainer the token counts and TRL's metrics of all workers. Collective."""
        metrics = getattr(trainer, "_metrics", None)
        metrics = metrics.get("train", {}) if isinstance(metrics, dict) else {}
        own = {
            "is_own": self._is_own,
            "seen": int(trainer.state.num_input_tokens_seen),
            "trained": int(getattr(trainer, "_total_train_tokens", 0)),
            "means": {name: float(np.mean(it)) for name, it in metrics.items() if _has_numbers(it)},
        }
        label = f"the log or checkpoint of step {trainer.state.global_step}"
        # As text, since metrics may be NaN.
        found = [json.loads(text) for text in comm.collect(json.dumps(own), label=label)]
        self._is_own = False
        if not any(it["is_own"] for it in found):
            return
        trainer.state.num_input_tokens_seen = sum(it["seen"] for it in found) // comm.size
        if hasattr(trainer, "_total_train_tokens"):
            trainer._total_train_tokens = sum(it["trained"] for it in found) // comm.size
        for name in found[comm.rank]["means"]:
            mean = float(np.mean([it["means"][name] for it in found if name in it["means"]]))
            metrics[name] = [mean] * len(metrics[name])


def repeated(own: Tensor, times: int) -> Tensor:
    """What ``gather`` would return if this many ranks had the same tensor."""
    own = own.detach() if own.ndim else own.detach()[None]
    return own.repeat(times, *[1] * (own.ndim - 1))


def _has_numbers(values: object) -> bool:
    return isinstance(values, list) and {*map(type, values)} in ({int}, {float}, {int, float})
