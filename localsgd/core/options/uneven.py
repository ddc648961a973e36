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

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import astuple, dataclass, replace
from functools import partial
from itertools import chain, repeat
from typing import TYPE_CHECKING, Literal

from localsgd.comm import NON_MEMBER, MismatchError, RankFailure
from localsgd.comm.communicator import Communicator
from localsgd.comm.errors import name_ranks
from localsgd.core.averager import ModelAverager
from localsgd.core.options.warmup import is_warming_up
from localsgd.core.stages import Calls, preceded

if TYPE_CHECKING:
    from localsgd.core.optimizer import PostLocalSGDOptimizer

_LEAVING = "leaving uneven()"

type Kind = Literal["step", "flush", "mean"]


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


@contextmanager
def uneven(training: PostLocalSGDOptimizer) -> Iterator[None]:
    """The block of ``PostLocalSGDOptimizer.uneven``."""
    core = training._core_for("uneven()")
    stages = training._stages
    if "uneven" in stages.attached:
        raise ValueError("uneven() must not be nested, got a second one")
    if training.survival is not None:
        raise ValueError("uneven() does not work together with a Survival, got one")
    if core.comm is NON_MEMBER:
        yield
        return
    stages.calls.begin()
    if not core.rule.is_collective:
        core.rule.allow_uneven(True)
        yield
        training.flush()
        return
    ends = UnevenEnds(core)
    stages.attach("uneven", ends)
    try:
        yield
        ends.take_part_in_rest(training)
    except Exception as error:
        ends.leave(error)
        raise
    finally:
        core.rule.allow_uneven(False)
        stages.detach("uneven")


class UnevenEnds:
    """The stage that announces this worker's collectives while it has data."""

    def __init__(self, averager: ModelAverager) -> None:
        """Collective: all workers must be at the same step.

        Raises:
            MismatchError: on every rank, if their steps differ.
        """
        averager.comm.agree(averager.step, "the step at which uneven() begins")
        self._averager = averager
        self._has_data = True
        self._is_step_announced = False
        averager.rule.allow_uneven(True)

    def __call__(self, training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
        stage = training.gradients

        def before_step() -> None:
            if stage is not None:
                self.announce_step(by_gradient=stage.group_due(self._averager) is not None)
            elif is_warming_up(self._averager):
                self.announce_step(by_gradient=True)

        def count() -> object:
            self.announce_step(by_gradient=False)
            self._is_step_announced = False
            return calls.count()

        announcing = replace(
            calls,
            count=count,
            flush=preceded(partial(self._announce, "flush"), calls.flush),
            mean=preceded(partial(self._announce, "mean"), calls.mean),
        )
        # With torch, gradients are averaged and announced in the backward pass.
        if "gradients" not in training._stages.attached:
            return announcing
        step = preceded(before_step, calls.step)
        return replace(announcing, step=step, skip=preceded(before_step, calls.skip))

    def announce_step(self, *, by_gradient: bool) -> None:
        """Announces the next step before its first collective, which may average gradients."""
        if self._has_data and not self._is_step_announced:
            self._announce("step", by_gradient=by_gradient)
            self._is_step_announced = True

    def _announce(self, kind: Kind, *, by_gradient: bool = False) -> None:
        """Tells the others what this worker is about to do, if it needs them."""
        if not self._has_data:
            return
        averager = self._averager
        step = averager.step + (kind == "step")
        with averager.rule.policy.communicating():
            group = averager.rule.group_due(step) if kind == "step" else averager.comm
            if group is not None or by_gradient:
                of_gradient = by_gradient and averager.counting.samples_of_step is not None
                of_round = group is not None and averager.counting.has_samples(group)
                self._exchange(astuple(Wanted(kind, step, of_gradient, of_round)))

    def take_part_in_rest(self, training: PostLocalSGDOptimizer) -> None:
        """Takes part in what others do until all are done, and then in a last round."""
        self._has_data = False
        averager = self._averager
        stages = training._stages
        while True:
            averager.comm.within(averager.step, label="the end of a worker's data")
            wanted = self._exchange(("done", averager.step))
            before = wanted.before if isinstance(wanted, Wanted) else wanted
            while averager.step < before:
                stages.calls.sit_out()
            if not isinstance(wanted, Wanted):
                break
            if wanted.gradient_by_samples:
                averager.record_samples(0)
            self._take_part(training, wanted.kind)
        stages.calls.flush()

    def _take_part(self, training: PostLocalSGDOptimizer, kind: Kind) -> None:
        """Joins an operation of the workers with data, without contributing."""
        calls = training._stages.calls
        if kind == "mean":
            calls.mean()
        elif kind == "flush":
            calls.flush()
        else:
            has_warmup = "gradients" in training._stages.attached and is_warming_up(self._averager)
            if training.gradients is not None or has_warmup:
                calls.skip()
            calls.sit_out()

    def leave(self, error: Exception) -> None:
        """Leaves after an error, which the others receive with their next call.

        Does not wait for them. All leave together, so their next calls match again.
        """
        known = isinstance(error, MismatchError)
        reasons = () if known else (f"{_LEAVING} after {type(error).__name__}: {error}",)

        def tell_others(comm: Communicator) -> None:
            with suppress(RankFailure):
                for label in chain(reasons, repeat(_LEAVING)):
                    with suppress(MismatchError):
                        comm.collect(None, label=label)
                        return

        self._averager.comm.start(tell_others)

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
