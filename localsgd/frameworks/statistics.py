"""Lets trainers of transformers compute their statistics without waiting for other workers.

In a local step, ``accelerator.gather`` returns this worker's tensor once for each worker. Sums and
means are then those that the job would have if all workers were like this one. Before the trainer
logs, which communicates anyway, they are averaged over the workers.
"""

from __future__ import annotations

import json
import sys
import traceback
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import permutations
from typing import Any, Literal, get_args

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from localsgd.comm.support.patches import Feature

type Gather = Literal["auto", "all", "own"]

# It counts the tokens by which the loss is divided, which in a local step are the worker's own.
COUNTING = ("transformers.trainer", "_get_num_items_in_batch")
# Functions that gather only for the log.
SEEN = {
    ("transformers.trainer", "_track_num_input_tokens"),
    ("transformers.trainer", "_inner_training_loop"),  # counts the tokens in version 4
}
METRICS = {
    ("trl.trainer.sft_trainer", "compute_loss"),
    ("trl.trainer.dpo_trainer", "_compute_loss"),
}
_COMBINING = {
    module: Feature(
        f"combining the metrics of {module}",
        lost="TRL's metrics cross the link also in local steps",
        attributes={module: ["_metrics", "_total_train_tokens"]},
    )
    for module, _ in METRICS
}
# Means over tokens, of which workers have different numbers.
_RATIOS = {"entropy", "mean_token_accuracy", "logits/chosen", "logits/rejected"}
# A trainer may divide in bfloat16.
_ROUNDING = 2**-6


class Statistics:
    """Decides which gathers of one trainer stay local, and combines their results later.

    Attributes:
        is_own: whether there is something to combine.
    """

    def __init__(self, gather: Gather) -> None:
        if gather not in get_args(Gather.__value__):
            raise ValueError(f"gather must be one of {get_args(Gather.__value__)}, got {gather!r}")
        self.gather, self.is_own = gather, False
        self._sums: defaultdict[int, list[float]] = defaultdict(list)

    def stays_local(self, *, counts_locally: bool = True) -> bool:
        """Whether the function that calls ``gather`` in a local step needs no other worker."""
        caller = gatherer()[0]
        if caller == COUNTING and not counts_locally:
            return False
        stays = self.gather == "own" or (self.gather == "auto" and _can_combine(caller))
        self.is_own |= stays
        return stays or caller == COUNTING

    def record(self, line: int, total: float) -> None:
        """Records the sum of a gather for TRL's metrics; NaN in a synchronous step.

        If all workers do that for the same batches, ``combine`` weights them by their tokens.
        """
        self._sums[line].append(total)

    def combine(self, trainer: Any, collect: Callable[[str], Sequence[str]]) -> None:
        """Gives a trainer the token counts and TRL's metrics of all workers. Collective.

        Args:
            collect: returns the texts of all workers.
        """
        metrics = getattr(trainer, "_metrics", None)
        metrics = metrics.get("train", {}) if isinstance(metrics, dict) else {}
        values = {name: it for name, it in metrics.items() if _has_numbers(it)}
        batches = max(map(len, self._sums.values()), default=0)
        own = {
            "is_own": self.is_own,
            "seen": int(trainer.state.num_input_tokens_seen),
            "trained": int(getattr(trainer, "_total_train_tokens", 0)),
            "values": values if batches else {name: [np.mean(it)] for name, it in values.items()},
            "sums": [it for it in self._sums.values() if len(it) == batches],
        }
        # As text, since metrics may be NaN.
        found = [json.loads(text) for text in collect(json.dumps(own))]
        self.is_own = False
        self._sums.clear()
        if not any(it["is_own"] for it in found):
            return
        trainer.state.num_input_tokens_seen = sum(it["seen"] for it in found) // len(found)
        if hasattr(trainer, "_total_train_tokens"):
            trainer._total_train_tokens = sum(it["trained"] for it in found) // len(found)
        sums = [it["sums"] for it in found]
        for name in values:
            # A rank that has logged by itself has only the last values.
            count = len(values[name])
            of_workers = [it["values"].get(name, [])[-count:] for it in found]
            if name in _RATIOS and batches and len({*map(np.shape, sums)}) == 1:
                _weight_by_tokens(of_workers, np.array(sums))
            metrics[name] = [float(np.mean([np.mean(it) for it in of_workers if it]))] * count


def gatherer() -> tuple[tuple[str, str], int]:
    """The module and name of the function that calls ``gather``, and its current line."""
    frames = traceback.walk_stack(sys._getframe())
    found = (((it.f_globals.get("__name__", ""), it.f_code.co_name), line) for it, line in frames)
    return next(it for it in found if not it[0][0].startswith(("localsgd.", "accelerate.")))


def _can_combine(caller: tuple[str, str]) -> bool:
    module, _ = caller
    return caller in SEEN or (caller in METRICS and _COMBINING[module].use())


def _weight_by_tokens(values: Sequence[list[float]], sums: NDArray[np.float64]) -> None:
    """Replaces the workers' ratios of two sums by the ratio of their totals, in place.

    The two are found by their values, since the gathers differ between versions of TRL.

    Args:
        values: a metric, by worker and batch.
        sums: ``(workers, gathers, batches)``, which end with the same batch.
    """
    count = min(sums.shape[2], *map(len, values))
    local = [batch for batch in range(-count, 0) if np.isfinite(sums[..., batch]).all()]
    if not local:
        return
    ratios, sums = np.array([[it[batch] for batch in local] for it in values]), sums[..., local]
    errors = {
        (top, bottom): abs(sums[:, top] / sums[:, bottom].clip(min=1) - ratios).max()
        for top, bottom in permutations(range(sums.shape[1]), 2)
    }
    best = min(errors, key=errors.__getitem__, default=None)
    if best is not None and errors[best] <= _ROUNDING * abs(ratios).max():
        totals = sums.sum(axis=0)
        for batch, ratio in zip(local, totals[best[0]] / totals[best[1]].clip(min=1), strict=True):
            for of_worker in values:
                of_worker[batch] = ratio


def repeated(own: Tensor, times: int) -> Tensor:
    """What ``gather`` would return if this many ranks had the same tensor."""
    own = own.detach() if own.ndim else own.detach()[None]
    return own.repeat(times, *[1] * (own.ndim - 1))


def _has_numbers(values: object) -> bool:
    return isinstance(values, list) and {*map(type, values)} in ({int}, {float}, {int, float})
