"""``CollectiveWatch``: notices an optimizer that communicates between workers in its step.

Such an optimizer assumes equal gradients. torch numbers the operations of every process group, also
those of DTensor and of compiled code, so it is enough to read these numbers around the real step.

With given settings, an untested optimizer takes its first step with averaged gradients only if its
code mentions a call such as ``all_reduce``, or if it works on FSDP2's shards and is not one of
torch's elementwise optimizers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from inspect import isfunction, unwrap
from types import CodeType
from typing import Any

import torch.distributed as dist
from torch import optim
from torch.optim import Optimizer

from localsgd.torch.distributed.gloo_transport import foreign_operations
from localsgd.torch.model import is_sharded

Closure = Callable[[], Any]
# Takes an optimizer's step, with this closure instead of the program's.
Step = Callable[[Closure | None], Any]

# These change each value by itself, so DTensor needs no communication for them.
_ELEMENTWISE = (
    *(optim.SGD, optim.Adam, optim.AdamW, optim.Adamax, optim.NAdam, optim.RAdam),
    *(optim.RMSprop, optim.Adagrad, optim.Adadelta, optim.ASGD, optim.Rprop),
)
_COLLECTIVES = ("all_reduce", "all_gather", "all_to_all", "reduce_scatter")


class CollectiveWatch:
    """Watches the steps of some optimizers, without changing how they run.

    Attributes:
        is_needed: False if they are torch's, and known not to communicate.
        is_likely: whether they have DTensors, or their code names a collective.
        has_communicated: whether the first step has, or later ones at regular intervals. Others
            may only have coincided with a collective of another thread, as for a checkpoint.
    """

    def __init__(self, optimizers: Sequence[Optimizer], team: Collection[int]) -> None:
        """``team`` are the ranks of torch.distributed that have this one's gradients anyway."""
        self._team = {*team}
        self.is_likely = any(map(_is_likely_to_communicate, optimizers))
        self.is_needed = self.is_likely or not all(map(is_of_torch, optimizers))
        self._steps = 0
        # The last steps that have communicated.
        self._seen: deque[int] = deque(maxlen=3)
        self.has_communicated = False

    def forget(self) -> None:
        self.has_communicated = False
        self._seen.clear()

    def run(self, step: Step, closure: Closure | None) -> Any:
        """Takes a step; what its closure does is the program's business."""
        if not (self.is_needed and dist.is_available() and dist.is_initialized()):
            return step(closure)
        groups = self._groups()
        expected = _operations_of(groups)

        def unwatched_closure() -> Any:
            nonlocal expected
            assert closure is not None
            before = _operations_of(groups)
            loss = closure()
            expected += _operations_of(groups) - before
            return loss

        loss = step(None if closure is None else unwatched_closure)
        if _operations_of(groups) > expected:
            self._record()
        self._steps += 1
        return loss

    def _record(self) -> None:
        seen = self._seen
        seen.append(self._steps)
        is_regular = len(seen) == 3 and seen[2] - seen[1] == seen[1] - seen[0]
        self.has_communicated |= is_regular or not self._steps

    def _groups(self) -> list[dist.ProcessGroup]:
        """This rank's groups with members outside of its team."""
        members = dist.distributed_c10d._world.pg_group_ranks
        return [
            group
            for group, ranks in [*members.items()]
            if isinstance(group, dist.ProcessGroup) and not self._team.issuperset(ranks)
        ]


def is_of_torch(optimizer: Optimizer) -> bool:
    return type(optimizer).__module__.startswith("torch.optim.")


def _operations_of(groups: Sequence[dist.ProcessGroup]) -> int:
    return sum(map(foreign_operations, groups))


def _is_likely_to_communicate(optimizer: Optimizer) -> bool:
    if type(optimizer) in _ELEMENTWISE:
        return False
    if any(is_sharded(param) for group in optimizer.param_groups for param in group["params"]):
        return True
    kinds = (kind for kind in type(optimizer).__mro__ if not kind.__module__.startswith("torch."))
    methods = (unwrap(it) for kind in kinds for it in vars(kind).values() if isfunction(it))
    names = (name for it in methods if isfunction(it) for name in _names_in(it.__code__))
    return any(name == "broadcast" or name.startswith(_COLLECTIVES) for name in names)


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)
