"""``uneven()``: lets workers with different numbers of batches finish together.

A worker that has no data left keeps taking part in the others' rounds and averaged gradients,
without contributing to them. When all are done, they hold a last round and continue at the largest
step count. Rounds are weighted by the samples recorded since the last one. If no worker records
samples, all that have taken or skipped a step since then have the same weight, and if no worker
has, the last round is the plain mean.

Before each operation of all workers, every worker sends a small message: one with data says that it
will take step n, the others that they are done. So the others know which step to take part in, and
when all are done. Steps without communication cost nothing. An operation must involve all workers
or none; a worker that missed one is detected at the next message. If an exception ends ``uneven()``
on one worker, the others raise an error that names this worker and the reason.

Based on torch.distributed.algorithms.Join (PyTorch 2.13).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import astuple, dataclass
from itertools import chain, repeat
from typing import Literal, TypeAlias

from localsgd.comm import MismatchError, RankFailure
from localsgd.comm.communicator import Communicator
from localsgd.comm.errors import name_ranks
from localsgd.core.averager import ModelAverager

_LEAVING = "leaving uneven()"

Kind: TypeAlias = "Literal['step', 'flush', 'mean']"


@dataclass(frozen=True)
class Wanted:
    """What workers with data are about to do.

    Attributes:
        kind: a local step, a flush, or a mean of the parameters that changes nothing.
        step: the number of that step; for the other kinds, that of the last step.
        gradient_by_samples: whether gradients are averaged, weighted by the step's samples.
        round_by_samples: whether parameters are averaged, weighted by samples since the last round.
    """

    kind: Kind
    step: int
    gradient_by_samples: bool
    round_by_samples: bool

    @property
    def before(self) -> int:
        """The number of steps counted before it begins."""
        return self.step - (self.kind == "step")

    def __str__(self) -> str:
        recorded = {"gradient": self.gradient_by_samples, "round": self.round_by_samples}
        words = " and ".join(name for name, by_samples in recorded.items() if by_samples)
        return f"{self.kind} {self.step}{f' with {words} weighted by samples' if words else ''}"


class UnevenEnds:
    """One worker's side of ``uneven()``, until all workers are done."""

    def __init__(self, averager: ModelAverager, take_part: Callable[[Kind | None], object]) -> None:
        """Collective: all workers must be at the same step.

        Args:
            averager: counts the steps.
            take_part: takes part in an operation of workers with data, without contributing; None
                stands for a step that they have taken without the others.

        Raises:
            MismatchError: on every rank, if their steps differ.
        """
        averager.comm.agree(averager.step, "the step at which uneven() begins")
        self._averager, self._take_part = averager, take_part
        averager.rule.allow_uneven(True)

    @contextmanager
    def until_all_are_done(self) -> Iterator[None]:
        """Runs a block, then takes part in what others do. After an error, they get one too."""
        try:
            yield
            self._take_part_in_rest()
        except Exception as error:
            self._leave(error)
            raise
        finally:
            self._averager.rule.allow_uneven(False)

    def tell(self, kind: Kind, *, by_gradient: bool = False) -> None:
        """Announces what this worker, which has data, is about to do, if it needs the others.

        Args:
            by_gradient: whether it is a step with averaged gradients.
        """
        averager = self._averager
        step = averager.step + (kind == "step")
        group = averager.rule.group_due(step) if kind == "step" else averager.comm
        if group is not None or by_gradient:
            of_gradient = by_gradient and averager.counting.samples_of_step is not None
            of_round = group is not None and averager.counting.has_samples(group)
            self._exchange(astuple(Wanted(kind, step, of_gradient, of_round)))

    def _take_part_in_rest(self) -> None:
        """Takes part in what others do until all are done, and then in a last round."""
        averager = self._averager
        while True:
            averager.comm.within(averager.step, label="the end of a worker's data")
            wanted = self._exchange(("done", averager.step))
            before = wanted.before if isinstance(wanted, Wanted) else wanted
            while averager.step < before:
                self._take_part(None)
            if not isinstance(wanted, Wanted):
                break
            if wanted.gradient_by_samples:
                averager.record_samples(0)
            self._take_part(wanted.kind)
        self._take_part("flush")

    def _leave(self, error: Exception) -> None:
        """Leaves after an error, which the others receive with their next call.

        Does not wait for them. All leave together, so their next calls match again.
        """
        known = isinstance(error, MismatchError)
        reasons = () if known else (f"{_LEAVING} after {type(error).__name__}: {error}",)

        def leave(comm: Communicator) -> None:
            with suppress(RankFailure):
                for label in chain(reasons, repeat(_LEAVING)):
                    with suppress(MismatchError):
                        comm.collect(None, label=label)
                        return

        self._averager.comm.start(leave)

    def _exchange(self, entry: tuple[object, ...]) -> Wanted | int:
        """Tells all workers what this one is about to do, or that it is done. Collective.

        Returns:
            What the workers with data are about to do. If no worker has data left, the largest
            number of steps that one has taken.

        Raises:
            MismatchError: on every rank, if workers with data are about to do different things, or
                others have taken this step without announcing it.
        """
        given = self._averager.comm.collect(entry, label="the next step in uneven()")
        ranks: dict[Wanted, list[int]] = {}
        for rank, words in enumerate(given):
            if words[0] != "done":
                ranks.setdefault(Wanted(*words), []).append(rank)
        if len(ranks) > 1:
            parts = [f"{wanted} on {name_ranks(theirs)}" for wanted, theirs in ranks.items()]
            raise MismatchError(
                f"all ranks that have data must do the same, got {'; '.join(parts)}"
            )
        done = {rank: int(words[1]) for rank, words in enumerate(given) if words[0] == "done"}
        if not ranks:
            return max(done.values())
        wanted = next(iter(ranks))
        ahead = {rank: step for rank, step in done.items() if step > wanted.before}
        if ahead:
            raise MismatchError(
                "ranks that are out of data must take part in the same rounds as the others, got "
                f"{wanted} on {name_ranks(ranks[wanted])}, but {name_ranks(list(ahead))} ended "
                f"after {', '.join(str(step) for step in ahead.values())} steps without it"
            )
        return wanted
