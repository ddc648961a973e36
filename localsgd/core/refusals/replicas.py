"""``ReplicaCheck``: notices workers that differ where a program must have kept them equal.

At the start, all values of numpy's arrays are compared. ``AutoSGD`` also compares 16 values of each
parameter in synchronous steps, after steps 8, 64 and every 512th, and in PyTorch at the start.
A difference of up to 0.1 % counts as rounding, or 5 % with 16 bits.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from itertools import compress

import numpy as np

from localsgd.arrays import Arena
from localsgd.arrays.borrowed import BorrowedArena
from localsgd.checks import digest_of
from localsgd.comm import MismatchError
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.dtypes import work_dtype
from localsgd.comm.errors import name_ranks
from localsgd.comm.groups.workers import same_part
from localsgd.comm.support.log import log

# The values that are compared in each parameter.
_SAMPLES = 16
# Two kinds of GPU round differently. These are relative to a parameter's largest value.
_TOLERANCE, _TOLERANCE_16_BITS = 1e-3, 5e-2
_EARLY_STEPS, _PERIOD = (8, 64), 512


def is_compared(step: int) -> bool:
    """Whether synchronous workers compare their parameters after this step."""
    return step in _EARLY_STEPS or step % _PERIOD == 0


def are_of_numpy(arenas: Sequence[Arena]) -> bool:
    """False for the arenas of torch, where each worker's forward pass may change parameters."""
    return all(type(arena) in (Arena, BorrowedArena) for arena in arenas)


def first_unequal(comm: Communicator, arenas: Sequence[Arena], label: str) -> str | None:
    """The name of a parameter in which workers differ by more than rounding. Collective."""
    if comm.size == 1:
        return None
    digests = comm.collect_ranks("".join(arena.digest() for arena in arenas), label=label)
    of_workers = {tuple(digests[rank] for rank in comm.ranks_of(w)) for w in range(comm.size)}
    if len(of_workers) == 1:
        return None
    group = same_part(comm)
    names = [name for arena in arenas for name in arena if _differs(group, arena[name])]
    return next(filter(None, comm.collect_ranks(names[0] if names else None)), None)


def _differs(group: Communicator, values: Array) -> bool:
    """Collective; other checks report NaN and infinity."""
    with np.errstate(all="ignore"):
        ends = np.stack([values, -values]).astype(work_dtype(values.dtype))
        group.allreduce(ends.reshape(-1), "max", label="comparing workers")
        spread = ends.sum(axis=0).max(initial=0)
        return bool(spread > np.abs(ends).max(initial=0) * _tolerance(values))


def _tolerance(values: Array) -> float:
    return _TOLERANCE if values.itemsize > 2 else _TOLERANCE_16_BITS


def require_equal_start(comm: Communicator, arenas: Sequence[Arena]) -> None:
    """Raises MismatchError on every rank unless synchronous steps can begin. Collective."""
    if (name := first_unequal(comm, arenas, "gradients of step 1")) is not None:
        raise _unequal_error(name, 0)


def _unequal_error(name: str, step: int) -> MismatchError:
    return MismatchError(
        f"workers that average gradients must have equal parameters, but {name!r} differs "
        f"{_when(step)}: load weights and the optimizer's state on every rank, or load weights "
        "before you make the Arena, which sends those of rank 0. Arrays that each worker changes "
        "itself belong in Buffers"
    )


def _when(step: int) -> str:
    return f"after step {step}" if step else "at the start"


class ReplicaCheck:
    """Compares the steps of workers, and a sample of their parameters.

    Attributes:
        may_differ: the names of parameters that each worker's forward pass changes.
    """

    may_differ: Collection[str] = ()

    def __init__(self, comm: Communicator) -> None:
        self._comm, self._has_warned = comm, False

    def require_same_step(self, step: int) -> None:
        """Raises MismatchError on every rank unless all have taken as many steps. Collective."""
        ranks_at: dict[int, list[int]] = {}
        for rank, theirs in enumerate(self._comm.collect_ranks(step, label="the optimizer's step")):
            ranks_at.setdefault(theirs, []).append(rank)
        if len(ranks_at) > 1:
            found = "; ".join(f"step {it} on {name_ranks(ranks)}" for it, ranks in ranks_at.items())
            raise MismatchError(
                f"optimizers must be at the same step on every rank, got {found}: if the program "
                "loads a file, every host needs it. Copy it, or use Checkpoints, which does that"
            )

    def compare(
        self, arenas: Sequence[Arena], step: int, copy_first: Callable[[], None] | None
    ) -> bool:
        """Checks that the workers' parameters are equal, up to rounding. Collective.

        Args:
            copy_first: gives torch's workers the weights and optimizer state of the first if they
                differ more. Without it they stay apart, as under DDP. Rank 0 reports either once.

        Returns:
            Whether they differ, but only by rounding.

        Raises:
            MismatchError: on every rank, if numpy's arrays differ more.
        """
        is_refused = are_of_numpy(arenas)
        if is_refused and step == 0:
            require_equal_start(self._comm, arenas)
        apart = self.apart(arenas, step)
        if apart and is_refused:
            raise _unequal_error(apart[0], step)
        if apart and copy_first is not None:
            copy_first()
        if apart and not self._has_warned and self._comm.rank == 0:
            self._has_warned = True
            outcome = "each worker trains another model, as under DDP"
            if copy_first is not None:
                outcome = "all get the weights and optimizer state of rank 0"
            log.warning(
                f"the workers' parameters differ {_when(step)}, where they must be equal: "
                f"{apart[0]!r} and {len(apart) - 1} others. So {outcome}. If the program loads "
                "weights or an optimizer's state, every host needs the file; or use Checkpoints, "
                "which sends it"
            )
        return apart == []

    def require_reunited(self, arenas: Sequence[Arena], step: int) -> None:
        """Raises MismatchError on every rank if workers differ after a fall-back. Collective."""
        if apart := self.apart(arenas, step):
            raise MismatchError(
                f"the workers must have equal parameters again after their local steps, but "
                f"{apart[0]!r} still differs after step {step}, as if the program restored it from "
                "its own copy. Such a program cannot take local steps: run it without "
                "--local-steps or synchronous=False, and without a period in its settings"
            )

    def apart(self, arenas: Sequence[Arena], step: int) -> list[str] | None:
        """The parameters that differ by more than rounding; None if no bit differs. Collective."""
        comm, names, samples, tolerances = self._comm, list[str](), [], []
        if comm.size == 1 or len(comm.ranks_of(0)) > 1:
            return None
        for arena in arenas:
            for name, values in arena.sampled(_SAMPLES).items():
                names.append(name)
                samples.append(np.resize(values, _SAMPLES))
                tolerances.append(_tolerance(values))
        if not names:
            return None
        # Other checks report NaN and infinity.
        with np.errstate(all="ignore"):
            own = np.array([np.real(it).astype(np.float32) for it in samples])
            label = f"comparing workers after step {step}"
            if len(set(comm.collect(digest_of(own)[:8], label=label))) == 1:
                return None
            ends = np.stack([own, -own])
            comm.allreduce(ends.reshape(-1), "max", label=label)
            apart = ends.sum(axis=0).max(axis=1) > np.abs(ends).max(axis=(0, 2)) * tolerances
        return [name for name in compress(names, apart) if name not in self.may_differ]
