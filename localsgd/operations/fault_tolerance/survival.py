"""``Survival``: lets the remaining workers continue when a worker is lost.

Everything that a round may change is copied before the round. When a worker dies, raises or no
longer answers, the others restore these copies, shrink the group, take over the lost worker's part
of the state and repeat the round. So a round either completes on all remaining workers, or changes
nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from localsgd.checks import checked_count, difference
from localsgd.comm import RankFailure, RankSilent, all_ranks
from localsgd.comm.changes import Change
from localsgd.comm.communicator import Communicator, Json
from localsgd.comm.errors import name_ranks
from localsgd.comm.groups.respawn import Respawn
from localsgd.comm.support.log import log
from localsgd.core.optimizer import PostLocalSGDOptimizer
from localsgd.core.protocols import Stateful
from localsgd.operations.fault_tolerance.parts import Parts, Regrouping
from localsgd.operations.fault_tolerance.trained import Trained
from localsgd.store import flattened, restored


@dataclass
class _Progress:
    """The progress of a rank, or the furthest progress that it knows of.

    Attributes:
        held: calls of ``hold`` that are complete on all ranks.
        recoveries: recoveries that are complete on all ranks.
    """

    held: int = 0
    recoveries: int = 0


class Survival:
    """Lets a training continue when workers are lost.

        training = DiLoCo(optim.AdamW(params, lr=4e-4), 500)
        survival = Survival(training)

    Create the samplers, random streams and schedulers of ``localsgd`` before it; they are included.
    Start the job with ``localsgd run --fault-tolerant``. Before every round, this copies the
    parameters and everything else that is averaged. After a loss:

    - Anchor, outer momentum and what compression has not sent are kept if another worker of that
      host remains. Otherwise the lost part, 1/n of the model, starts again from the workers' mean.
    - A round in the background is discarded, and sent again when it is next due. For this, anchor
      and momentum take twice their memory.
    - Gossip uses the graph for the remaining number; ``gossip.matrix`` has none, and raises.

    A stopped worker is killed after 30 seconds (``LOCALSGD_STOPPED_S``), and one that hangs after
    the deadline. If that one has no other worker on its host, the job ends after twice the
    deadline. The exit code is 0 if the remaining workers finish, but a worker that fails after the
    last round makes the job fail.

    Load a checkpoint before the first step, or later by ``survival.hold(lambda:
    saves.load(step))``. In a hierarchy, use the groups ``"host"`` and ``"world"``, since a number
    may not divide the remaining workers. ``uneven()`` is refused.

    With ``--respawn``, a replacement with another model or method is refused, and after three
    failures in a row no more are started. ``grow`` adds workers. ``GradientStage(after="host")`` is
    refused.

    Attributes:
        lost: how many workers were lost so far.
        joined: whether this worker was started later and has joined the others.
    """

    def __init__(self, training: PostLocalSGDOptimizer, *parts: Regrouping | Stateful) -> None:
        """Collective if training has begun. A worker that was started later joins the others here.

        Args:
            training: the training to protect; with an averager of ``localsgd.averagers``.
            parts: other objects that depend on the group, such as ``Checkpoints``, or that have a
                state which a joining worker takes over. Without a scheduler among them, the
                optimizer's existing schedulers are included.

        Raises:
            TypeError: for another averager, or a part with neither ``regroup`` nor a state.
            ValueError: for an averager that cannot continue when workers are lost.
            MismatchError: in a joining worker whose settings differ from the others'.
        """
        trained = self._of(training)
        comm = trained.averager.comm
        everybody = all_ranks(comm)
        if everybody.growable and everybody is not comm:
            raise ValueError(
                "workers of several ranks cannot be replaced while a job runs, got one with "
                "--respawn: start it without, and the others continue"
            )
        if comm.growable or comm.joining:
            trained.check_growing()
            if not any(hasattr(part, "optimizer") for part in parts):
                parts = (*parts, *trained.schedulers())
        self._parts = Parts(parts, [comm, everybody, training, training.optim])
        trained.averager.rule.supports.require("survival", type(trained.averager).__name__)
        if trained.is_resuming:
            trained.resume()
        self._arrays = trained.averager.rule.arrays
        self._arrays.prepare_for_losses()
        self.lost = 0
        self.joined, self._wanted = comm.joining, comm.size
        self._respawn, self._joined, self._has_grown = Respawn(), 0, False
        self._trained, self._averager = trained, trained.averager
        self._own, self._known, self._is_holding = _Progress(), _Progress(), False
        trained.attach(self)
        if self.joined:
            self._parts.include_dependents()
            self._join()

    def __repr__(self) -> str:
        comm = self._averager.comm
        return f"{type(self).__name__}({comm.size} workers, lost={self.lost}, joined={self.joined})"

    def _of(self, training: Any) -> Trained:
        return Trained(training)

    def hold[T](self, work: Callable[[], T]) -> T:
        """Runs ``work`` and returns its result; if a worker is lost, the others repeat it.

        A barrier follows, so that no worker continues before all have finished.

        Raises:
            RankFailure: if the job cannot continue without the lost workers.
        """
        if self._is_holding:
            return work()
        if not self._own.held:
            # A joining worker does not have later ones yet, such as a sampler for a test.
            self._parts.include_dependents()
        while True:
            self._trained.take_copies()
            found: list[T] = []
            try:
                found.append(self._run(work))
                self._averager.comm.barrier()
            except RankFailure as failure:
                if not self._change(None, failure, done=bool(found)):
                    continue
            self._own.held += 1
            self._arrays.start_rounds()
            return found[0]

    def _run[T](self, work: Callable[[], T]) -> T:
        """Runs work as a whole, also if it calls ``hold``; begins with a state that it loads."""
        self._is_holding = True
        try:
            found = work()
            if self._trained.is_resuming and not any(it.starts_from_mean for it in self._arrays):
                self._trained.resume()
            return found
        finally:
            self._is_holding = False

    def welcome(self) -> None:
        """Lets waiting workers join, after a round of all. Collective.

        Raises:
            RankFailure: if the job cannot continue without the lost workers.
        """
        comm = self._averager.comm
        if self._has_grown:
            self.hold(lambda: self._parts.catch_up(comm))
            self._has_grown = False
        # One worker at a time. Even if a rank fails here or later, all ranks look again only after
        # the next round.
        change, failure = None, None
        if comm.growable:
            try:
                change = comm.grow(self._reason_against)
            except RankFailure as error:
                failure = error
        if change is not None or failure is not None:
            self._change(change, failure)
            self._joined += failure is None and comm.rank == 0
        self._summon_missing()

    def grow(self, count: int) -> None:
        """Starts ``count`` more workers, which join one at a time after a round. Collective.

        Raises:
            ValueError: unless the job was started with ``--respawn``.
        """
        if not self._averager.comm.growable:
            raise ValueError("workers can be added to a job with --respawn, got one without")
        self._wanted += checked_count("count", count, at_least=1)
        self._summon_missing()

    def _join(self) -> None:
        """Joins the workers that have started this one, and takes over their state."""
        self._trained.begin()
        comm, change, failure = self._averager.comm, None, None
        try:
            change = comm.join(self._words())
        except RankFailure as error:
            if comm.joining:
                raise
            failure = error
        self._change(change, failure)
        self._averager.rule.replaced_at = self._averager.step
        for part in self._parts.following():
            self.hold(partial(part.after, self._averager.step))

    def _summon_missing(self) -> None:
        """On rank 0, starts workers to replace the lost ones."""
        comm = self._averager.comm
        if comm.rank != 0 or not comm.growable:
            return
        missing = self._respawn.count(self._wanted - comm.size, comm.summoned, self._joined)
        if missing:
            comm.summon(missing)

    def _words(self) -> list[str]:
        """Descriptions that must be equal on a worker that joins."""
        return [*self._trained.words(), *self._parts.words()]

    def _reason_against(self, offer: Json) -> str:
        mine = self._words()
        return (
            ""
            if offer == mine
            else f"its settings must equal the others', got {difference(mine, offer)}"
        )

    def _state(self) -> dict[str, Any]:
        """The state that a new worker takes over from this one, besides the parameters."""
        own = self._own
        return {
            "training": self._trained.state_for_new(),
            "parts": self._parts.states(),
            "progress": [own.held, own.recoveries, self.lost, self._wanted],
        }

    def _take_over(self, state: dict[str, Any]) -> None:
        own = self._own
        self._trained.take_over(state["training"])
        self._parts.take_over(state["parts"], self._averager.step)
        own.held, own.recoveries, self.lost, self._wanted = state["progress"]

    def _change(
        self,
        change: Change | None,
        failure: RankFailure | None,
        *,
        done: bool | None = None,
    ) -> bool:
        """Adapts everything to the changed group; repeats this if more workers are lost meanwhile.

        Args:
            change: the change of the group, if it is known.
            failure: the failure after which the group must first shrink.
            done: whether this rank had finished the failed work; None if there was none. Everything
                is restored unless all ranks had finished it.

        Returns:
            Whether all ranks had finished the failed work. Then some rank had passed the barrier
            after it, and the others noticed the lost worker in this barrier.
        """
        comm, own, known = self._averager.comm, self._own, self._known
        lost, reason = list[int](), ""
        is_decided, regrouped = done is None, False
        while True:
            now = None
            if failure is not None:
                silent = failure.ranks if isinstance(failure, RankSilent) else ()
                before = comm.started_as
                reason = str(failure)
                now = comm.shrink(silent=silent)
                lost += sorted({*before}.difference(comm.started_as))
                change = now if change is None else change.then(now)
            assert change is not None
            try:
                self._ask(comm)
                if not is_decided:
                    # A rank that knows more is in the group, or is lost and cannot tell anyone.
                    done, is_decided = done and known.held > own.held, True
                    if not done:
                        self._trained.put_back()
                if regrouped and now is not None and known.recoveries > own.recoveries:
                    # All ranks had completed this recovery.
                    self._settle()
                    self.lost += len(change.lost)
                    own.recoveries, change = known.recoveries, now
                self._regroup(change)
                regrouped = True
                comm.barrier()
            except RankFailure as another:
                failure = another
                continue
            own.recoveries += 1
            self._settle()
            self.lost += len(change.lost)
            if comm.rank == comm.part == 0:
                self._tell(lost, reason, comm.size - len(change.numbers))
            self._summon_missing()
            return bool(done)

    def _settle(self) -> None:
        """Records that all workers have completed ``_regroup``."""
        for kept in self._arrays:
            kept.settle_regrouping()

    def _ask(self, comm: Communicator) -> None:
        """Learns how far the others are, and what they know of lost ranks. Collective."""
        own, known = self._own, self._known
        mine = [max(own.held, known.held), max(own.recoveries, known.recoveries)]
        held, recoveries = zip(*comm.collect_ranks(mine), strict=True)
        known.held, known.recoveries = max(held), max(recoveries)

    def _regroup(self, change: Change) -> None:
        """Divides lost workers' state among the others, and creates groups again. Collective."""
        comm, trained = self._averager.comm, self._trained
        if change.grown:
            self._has_grown = True
            for array in trained.arrays():
                comm.map_again(array)
        if comm.size > len(change.numbers):
            self._hand_over(len(change.numbers))
        self._averager.rule.regroup(change)
        trained.regroup()
        self._parts.regroup()

    def _hand_over(self, there: int) -> None:
        """Sends what the lowest healthy rank has to those that have joined, from rank ``there`` on.

        A rank is healthy if all its numbers are finite; if no rank is healthy, rank 0 sends.
        Nothing changes on the others. Collective.
        """
        comm, flats = self._averager.comm, self._trained.arrays()
        healthy = comm.rank < there and all(bool(np.isfinite(flat).all()) for flat in flats)
        all_healthy = comm.collect(healthy)
        donor = all_healthy.index(True) if any(all_healthy) else 0
        new = range(there, comm.size)
        value, arrays = flattened(self._state()) if comm.rank == donor else (None, {})
        shapes = [[name, array.dtype.str, array.shape] for name, array in arrays.items()]
        value, shapes = comm.collect([value, shapes])[donor]
        if comm.rank in new:
            arrays = {name: np.empty(shape, dtype) for name, dtype, shape in shapes}
        for array in (*flats, *(arrays[name] for name, *_ in shapes if arrays)):
            memory = array.reshape(-1)
            if comm.rank == donor:
                comm.exchange(dict.fromkeys(new, memory), {})
            elif comm.rank in new:
                comm.exchange({}, {donor: memory})
        if comm.rank in new:
            self._take_over(restored(value, arrays))

    def _tell(self, lost: Sequence[int], reason: str, joined: int) -> None:
        size, step = self._averager.comm.size, self._averager.step
        what = f"lost {name_ranks(lost)}" if lost else "was interrupted"
        workers = f"{size} worker{'s' * (size > 1)}"
        text = (
            f"{what} in step {step + 1} ({reason}); {workers} left"
            if reason
            else f"{joined} joined after step {step}; now {workers}"
        )
        log.warning(text)
