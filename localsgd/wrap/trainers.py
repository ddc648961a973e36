"""Keeps the gathers of transformers' and TRL's trainers off the link in local steps.

The ranks exchange their statistics only where a trainer communicates anyway, and so never in
``log``, which a single rank may call.

TRL's metrics and the token counts are then those that the gathers would have given. This needs the
same versions of transformers, accelerate and TRL on all hosts.

- Each host divides its loss by the tokens of its own GPUs. The logged loss is the mean of the
  ranks' losses.
- Between logs, ``num_input_tokens_seen`` is an estimate. It is equal on all ranks, so a callback
  can stop by it.
- If the program calls ``trainer.log()`` itself, that shows the rank's own metrics.
- If a subclass overrides ``store_flos``, all gathers cross the link.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from math import nan
from typing import Any
from weakref import WeakKeyDictionary, ref

import torch
import torch.distributed as dist
from torch import Tensor

from localsgd.comm.support.patches import Feature, Function
from localsgd.frameworks.statistics import COUNTING, METRICS, SEEN, Statistics, gatherer, repeated
from localsgd.wrap import ranks
from localsgd.wrap.messages import say_once
from localsgd.wrap.training import Training

_MODULE = "transformers.trainer"
_TRAINER = f"{_MODULE}:Trainer"
_ACCELERATOR = "accelerate:Accelerator"
_LIBRARIES = ("transformers", "accelerate", "trl")
_EVALUATING = {"evaluate", "predict", "prediction_step"}
# Each message begins with its length.
_DIGITS = 12
# By accelerator.
_GATHERS: WeakKeyDictionary[Any, _Gathers] = WeakKeyDictionary()

_STATISTICS = Feature(
    "wrap: the statistics of transformers and TRL",
    lost="the trainer's statistics cross the link also in local steps",
)


@contextmanager
def following_trainer(
    number: int, training: Callable[[], Training | None], *, has_hosts: bool
) -> Iterator[None]:
    """Follows the calling trainer, if any, after a block in which all ranks start a training.

    Args:
        number: that of the training.
        training: returns the current one.
        has_hosts: whether the ranks of a host average their gradients in local steps.
    """
    if (trainer := _calling_trainer()) is None:
        yield
        return
    versions = ", ".join(
        f"{it} {getattr(sys.modules[it], '__version__', '')}"
        for it in _LIBRARIES
        if it != "trl" or any(kind.__module__.startswith("trl.") for kind in type(trainer).__mro__)
    )
    # No collective, in which a rank without a trainer, or with an older localsgd, would be missing.
    keys = [f"trainer/{number}/{versions}/{rank}" for rank in range(dist.get_world_size())]
    ranks.own_store().add(keys[dist.get_rank()], 1)
    if not _STATISTICS.check():
        ranks.announce()
    yield
    if not ranks.all_have(_STATISTICS):
        return
    if ranks.own_store().check(keys):
        _STATISTICS.install()
        _GATHERS.setdefault(trainer.accelerator, _Gathers(trainer, training, has_hosts))
    else:
        say_once(
            "the trainer's statistics cross the link also in local steps, since the hosts have "
            f"different versions: install {versions} and the same localsgd on all of them"
        )


def _calling_trainer() -> Any:
    """None if there is none, or if its statistics might never be combined."""
    kind: Any = getattr(sys.modules.get(_MODULE), "Trainer", None)
    if kind is None:
        return None
    for frame, _ in traceback.walk_stack(None):
        if frame.f_code.co_name == "train" and isinstance(it := frame.f_locals.get("self"), kind):
            store_flos = getattr(getattr(it, "store_flos", None), "__func__", None)
            return it if store_flos is getattr(kind, "store_flos", None) else None
    return None


class _Gathers:
    """Those of one trainer. Each method gets the call that it stands in for."""

    def __init__(
        self, trainer: Any, training: Callable[[], Training | None], has_hosts: bool
    ) -> None:
        self._trainer: Callable[[], Any] = ref(trainer)
        self._training, self._has_hosts, self._width = training, has_hosts, _DIGITS
        self._statistics, self._seen = Statistics("auto"), _SeenTokens()

    def gather(self, real: Callable[[], Any], own: Any) -> Any:
        caller, size = gatherer()[0], dist.get_world_size()
        is_known = isinstance(own, Tensor) and caller in {COUNTING, *SEEN, *METRICS}
        if not (is_known and self._is_training(caller)):
            return real()
        if not (self._is_local() and self._statistics.stays_local()):
            return self._waited_for(real)
        if caller == COUNTING:
            return self._count_for_loss(own)
        if caller in SEEN:
            return self._seen.gather(real, own)
        if own.ndim:
            return repeated(own, size)
        # After an epoch's last batch, accelerate drops the numbers of the last ranks.
        found = own.new_zeros(size)
        found[dist.get_rank()] = size * own.detach()
        return found

    def gather_for_metrics(self, real: Callable[[], Any], own: Any) -> Any:
        found, (caller, line) = real(), gatherer()
        if caller in METRICS and isinstance(own, Tensor) and self._is_training(caller):
            self._statistics.record(line, found.sum().item() if self._is_local() else nan)
        return found

    def combine(self, real: Callable[[], Any], _: object) -> Any:
        """Collective."""
        if self._statistics.is_own:
            with self._seen.correcting(self._trainer().state):
                self._statistics.combine(self._trainer(), self._collect)
        self._statistics = Statistics("auto")
        return real()

    def _waited_for(self, real: Callable[[], Any]) -> Any:
        """Local steps need no such gather, so its time is a cost of synchronous ones."""
        if (training := self._training()) is None or self._is_local():
            return real()
        with training.averager.rule.stopwatch.waiting():
            return real()

    def _is_local(self) -> bool:
        return (training := self._training()) is not None and training.setting.period is not None

    def _is_training(self, caller: tuple[str, str]) -> bool:
        trainer = self._trainer()
        if trainer is None or not trainer.is_in_train:
            return False
        if caller in METRICS:
            return bool(trainer.model.training)
        # After an evaluation, the next tokens are counted before the model returns to training.
        return _EVALUATING.isdisjoint(it.f_code.co_name for it, _ in traceback.walk_stack(None))

    def _count_for_loss(self, own: Tensor) -> Tensor:
        """Gives equal weight to all tokens of the ranks that average their gradients."""
        total, count, size = own.clone(), 1, dist.get_world_size()
        world: Any = dist.group.WORLD
        if self._has_hosts and (group := ranks.host_group(world, own.device)).size() > 1:
            dist.all_reduce(total, group=ranks.connected(group, own.device))
            count = group.size()
        # Without labels, the loss would be 0 / 0.
        total = total.clamp(min=1)
        return repeated(total / count, size) if size % count else repeated(total, size // count)

    def _collect(self, text: str) -> list[str]:
        """Uses the program's group, since ours would first finish the rounds in the background."""
        message = f"{len(text):{_DIGITS}}{text}".ljust(self._width)[: self._width]
        own = torch.frombuffer(bytearray(message.encode()), dtype=torch.uint8)[None]
        found = sys.modules["accelerate.utils"].gather(own.to(self._trainer().accelerator.device))
        rows = [row.tobytes().decode() for row in found.cpu().numpy()]
        needed = _DIGITS + max(int(row[:_DIGITS]) for row in rows)
        if needed <= self._width:
            return [row[_DIGITS:] for row in rows]
        # With room to spare, later logs need only one round trip.
        self._width = needed * 5 // 4
        return self._collect(text)


class _SeenTokens:
    """Estimates ``num_input_tokens_seen`` alike on all ranks, since a callback may stop by it."""

    def __init__(self) -> None:
        self._per_batch: int | None = None
        # Since the last correction. The mean of the ranks' errors is that of the estimate.
        self._batches = self._error = 0

    def gather(self, real: Callable[[], Tensor], own: Tensor) -> Tensor:
        if self._per_batch is None:
            self._per_batch = int(real().sum())
        self._batches += 1
        self._error += dist.get_world_size() * int(own.sum()) - self._per_batch
        return torch.tensor([self._per_batch])

    @contextmanager
    def correcting(self, state: Any) -> Iterator[None]:
        """A block that averages the ranks' counts."""
        estimate = state.num_input_tokens_seen
        state.num_input_tokens_seen += self._error
        yield
        if self._per_batch is not None and self._batches:
            self._per_batch += (state.num_input_tokens_seen - estimate) // self._batches
        self._batches = self._error = 0


def _receive(
    method: Function, original: Function, owner: Any, /, *arguments: Any, **named: Any
) -> Any:
    """Passes a call of a trainer, or of its accelerator, to a method of its ``_Gathers``."""
    real = partial(original, owner, *arguments, **named)
    gathers = _GATHERS.get(getattr(owner, "accelerator", owner))
    return real() if gathers is None else method(gathers, real, next(iter(arguments), None))


_STATISTICS.patch(_ACCELERATOR, "gather")(partial(_receive, _Gathers.gather))
_STATISTICS.patch(_ACCELERATOR, "gather_for_metrics")(
    partial(_receive, _Gathers.gather_for_metrics)
)
# The first precedes each log and checkpoint, and the end.
_STATISTICS.patch(_TRAINER, "store_flos", "_evaluate")(partial(_receive, _Gathers.combine))
