"""Decoupled DiLoCo: asynchronous training with an outer optimizer."""

from __future__ import annotations

from pathlib import Path
from typing import Any, TypedDict, Unpack, cast

from localsgd.arrays import Plan
from localsgd.averagers.decoupled import DecoupledAverager, Merging, Quorum
from localsgd.checks import refuse_options
from localsgd.comm.groups.conversion import CommLike
from localsgd.lr import Rate
from localsgd.methods.diloco import fitting_fragments
from localsgd.methods.method import (
    LocalOptimizer,
    Method,
    nesterov,
    with_outer,
)

_OF_TRAINING = ("buffers", "comm", "rate", "process_group", "model")


class DecoupledOptions(TypedDict, total=False):
    """The options of ``DecoupledDiLoCo``, which explains them."""

    outer: Any
    quorum: Quorum | None
    merging: Merging | None
    delay: int
    mixing: float | None
    staleness: int | None
    on_time: bool
    lost_after_s: float
    log: str | Path | None
    replay: str | Path | None
    buffers: Any
    comm: CommLike | None
    rate: Rate | None
    # Only in localsgd.torch.
    model: Any
    process_group: Any


class DecoupledDiLoCo(Method):
    """Asynchronous DiLoCo, in which slow or lost workers do not hold up the others.

    Workers may take different numbers of steps; call ``flush`` at the end. Source: Decoupled DiLoCo
    (arXiv 2604.21428).

    Every merge is stored on two hosts, so another worker takes over the fragments of a lost owner.
    A worker that is silent for ``lost_after_s``, even in a call that holds Python's GIL, is killed
    or excluded. If steps take only microseconds, the warning that a fragment must be merged sooner
    is to be expected.

    A replay compares the parameters with the record after each ``flush()``, and includes lost and
    joined workers. Another run with the same ``log`` moves the last one to ``earlier-1`` in that
    folder. Without a log, ``on_time=True`` with a quorum of all workers gives reproducible results,
    but workers wait for each other.

    With ``on_time``, ``log`` or ``replay``, each worker pauses for a checkpoint at its own due
    step. Workers that have joined save nothing while an original one is left.

    It has these limits:

    - ``gradients``, ``state``, ``compress``, ``warmup_steps`` and ``Survival`` are refused.
      ``uneven()`` only flushes at its end.
    - If you freeze, unfreeze or add parameters, workers wait for each other, flush, and continue
      without outer momentum. This is refused with ``log``, ``--respawn`` and ``--door``.
    - After the first step, ``load_state_dict``, ``restart()`` and ``copy.deepcopy`` are refused.
      Call ``flush()`` and create another training instead.
    - With sharded workers, each part merges separately, and ``on_time`` and ``log`` do not work.
    """

    def __init__(
        self,
        optim: LocalOptimizer,
        period: int = 100,
        fragments: int | Plan = 4,
        *,
        outer_lr: float = 0.7,
        outer_momentum: float = 0.9,
        **options: Unpack[DecoupledOptions],
    ) -> None:
        """Collective.

        Args:
            optim: takes the local steps.
            period: a worker's steps from one copy of a fragment to its next.
            fragments: as in ``StreamingDiLoCo``.
            outer_lr, outer_momentum: learning rate and Nesterov momentum of the outer step. With 1
                and 0 the merged parameters are used as they are.
            options: ``model``, ``comm``, ``rate`` and ``outer`` as in ``LocalSGD``, and
                ``buffers``, which every flush averages; the others as in ``DecoupledAverager``.

        Raises:
            TypeError, ValueError, MismatchError: as ``DecoupledAverager``.
        """
        given: dict[str, Any] = {**options}
        of_training = {name: given.pop(name) for name in _OF_TRAINING if name in given}
        known = [name for name in DecoupledOptions.__annotations__ if name not in _OF_TRAINING]
        refuse_options(self, given.keys() - set(known), known)
        optim, outer = self._as_one(optim), nesterov(outer_lr, outer_momentum, options)
        super().__init__(
            optim,
            lambda comm, steps, rounds: DecoupledAverager(
                period,
                fitting_fragments(fragments, optim),
                comm,
                **with_outer(comm, given, outer),
            ),
            **of_training,
        )

    @property
    def merged_samples(self) -> int:
        """The samples, or steps, that all workers have contributed to this worker's model."""
        return cast(DecoupledAverager, self._core).merged_samples
