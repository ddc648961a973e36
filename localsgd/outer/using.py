"""Makes an outer optimizer of any optimizer of ``localsgd.optim``."""

from __future__ import annotations

from copy import copy
from typing import Any

import numpy as np

from localsgd import optim
from localsgd.arrays import Arena
from localsgd.comm import solo
from localsgd.optim import Block as InnerBlock
from localsgd.outer.outer_optimizer import Block, OuterOptimizer

_OF_TORCH = ("SGD", "Adam", "AdamW", "Adagrad", "RMSprop")


class _Using(OuterOptimizer):
    def __init__(self, rule: optim.Optimizer) -> None:
        self._rule, self._group = rule, rule.param_groups[0]

    def snapshot(self) -> OuterOptimizer:
        made = copy(self)
        made._group = dict(self._group)
        return made

    def __deepcopy__(self, memo: object) -> OuterOptimizer:
        return self.snapshot()

    @property
    def kept(self) -> tuple[str, ...]:
        return tuple(self._rule.kept(self._group))

    @property
    def hyperparameters(self) -> dict[str, Any]:
        """The hyperparameters; you can change them between rounds, on all ranks alike."""
        return self._group

    def begin_round(self) -> str:
        self._rule.checked(self._group)
        return f"{self!r}"

    def update(self, block: Block) -> None:
        fresh = frozenset(self.kept) if block.round == 1 else frozenset[str]()
        for key in fresh:
            block.state[key][...] = self._rule.initial_state(self._group, key)
        if self._group.get("maximize"):
            np.negative(block.delta, out=block.delta)
        block.mean[...] = block.anchor
        step = block.round if self._rule.counts_steps else 0
        self._rule.update(
            self._group,
            InnerBlock(block.mean, block.delta, block.scratch, block.state, fresh, step),
        )

    def __repr__(self) -> str:
        words = {key: value for key, value in self._group.items() if key != "params"}
        listed = ", ".join(f"{key}={value}" for key, value in words.items())
        return f"outer.using({type(self._rule).__name__}, {listed})"


def using(kind: type, **hyperparameters: Any) -> OuterOptimizer:
    """Use an optimizer of ``localsgd.optim`` as outer optimizer.

        outer = using(optim.AdamW, lr=0.1, eps=0.1)

    It takes a step from the anchor with ``delta = anchor - mean`` as gradient.

    Args:
        kind: a class of ``localsgd.optim`` that updates each number separately, so not Muon. One
            of ``torch.optim`` stands for the class of the same name, which computes the same.
        hyperparameters: those of the class.

    Raises:
        TypeError, ValueError: for another class, or invalid hyperparameters.
    """
    if isinstance(kind, type) and kind.__module__.startswith("torch.optim."):
        if kind.__name__ not in _OF_TORCH:
            raise TypeError(
                f"an outer optimizer of torch.optim must be one of {', '.join(_OF_TORCH)}, got "
                f"{kind.__name__}: write it as a subclass of outer.OuterOptimizer"
            )
        kind = getattr(optim, kind.__name__)
    if not (isinstance(kind, type) and issubclass(kind, optim.Optimizer)):
        raise TypeError(f"kind must be a class of localsgd.optim, got {kind!r}")
    if kind.by_parameter:
        raise ValueError(
            f"kind must update each number separately, got {kind.__name__}, which needs whole "
            "parameters, while a worker has only a part of them"
        )
    one = Arena({"number": np.zeros(1)}, solo())
    return _Using(kind(one, **hyperparameters))
