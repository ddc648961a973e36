"""Decoupled DiLoCo: asynchronous training without a barrier.

Each worker publishes copies of its fragments in turn, in shared memory and to other hosts. The
fragment's owner merges the copies in the background once enough workers have published one. Every
worker applies the merged fragment after its next step. Only creating the averager, the first step
and ``flush`` are collective.

Source: Decoupled DiLoCo (arXiv 2604.21428).
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from localsgd.arrays import Arena, Arenas, Plan, checked_plan, fragments_of
from localsgd.arrays.resizing import SavedStates
from localsgd.averagers.decoupled.buffers import FlushedBuffers
from localsgd.averagers.decoupled.exchange import Now
from localsgd.averagers.decoupled.history import chosen_folders
from localsgd.averagers.decoupled.invitation import DOOR
from localsgd.averagers.decoupled.participant import Participant
from localsgd.averagers.decoupled.pauses import Pauses
from localsgd.averagers.decoupled.rule import OwnedFragments, Unweighted
from localsgd.averagers.decoupled.settings import Merging, Quorum, Settings
from localsgd.checks import agreed_among, as_plain
from localsgd.checks.folder_lock import folder_at
from localsgd.comm import NON_MEMBER, all_ranks
from localsgd.comm.communicator import Array, Communicator, Traffic
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.averager import ModelAverager
from localsgd.core.counting import Ledger
from localsgd.core.guard import Guard
from localsgd.core.listeners import Companion, Kind, Noting, is_buffers
from localsgd.core.schedules import Streaming
from localsgd.core.supports import Supports
from localsgd.data import mark_asynchronous
from localsgd.outer import OuterOptimizer
from localsgd.store import Parameters


class DecoupledAverager(ModelAverager):
    """Merges a model in fragments among workers that do not wait for each other.

    A copy with NaN, or one that is far from the others, is excluded. Its worker then restarts from
    the last merges, and the optimizer wrapper resets its state.

    Attributes:
        settings: the arguments.
        pauses: lets checkpoints interrupt the training.
    """

    supports = Supports(
        update_of=False, companions=False, verify=False, new_schedule=False, survival=False
    )
    meets, _arrays_type = False, OwnedFragments

    def __init__(
        self,
        period: int,
        fragments: int | Plan,
        comm: CommLike | None = None,
        *,
        outer: OuterOptimizer | None = None,
        quorum: Quorum | None = None,
        merging: Merging | None = None,
        delay: int = 1,
        mixing: float | None = None,
        staleness: int | None = None,
        on_time: bool = False,
        lost_after_s: float = 60.0,
        log: str | Path | None = None,
        replay: str | Path | None = None,
    ) -> None:
        """Collective. All arguments except folders must be equal on all ranks.

        Args:
            period: a worker's steps from one copy of a fragment to its next.
            fragments: the fragments, as for ``StreamingAverager``.
            comm: the workers that take part; None means ``localsgd.world()``.
            outer: the outer optimizer; None uses the merged parameters as they are.
            quorum: how many copies a merge needs, and how long it waits for more; None means
                ``Quorum()``.
            merging: how copies are merged; None means ``Merging()``.
            delay: the number of steps that should hide a merge, at most ``period``. The wait for
                more copies depends on it.
            mixing: the share of its own parameters, in [0, 1], that a worker keeps when it applies
                a merge with its copy. 0 discards its progress since that copy. None keeps all
                progress.
            staleness: warn if a fragment was not merged for this many steps; None means ten
                periods.
            on_time: apply every merge exactly ``delay`` steps after the copy was published. Workers
                then wait for each other, as in Streaming DiLoCo.
            lost_after_s: a worker is lost after this many seconds without a sign of life.
            log: a folder in which to record all merges; None records nothing. Under ``localsgd
                replay`` the record is read instead.
            replay: the folder of a run to replay bit for bit; workers then wait for each other.

        Raises:
            TypeError, ValueError: for an argument out of its range.
            FileNotFoundError: if the run of ``localsgd replay`` has no record of this averager.
            MismatchError: on every rank, if arguments differ.
        """
        comm = self._workers_of(comm)
        joins = comm is not NON_MEMBER and comm.called is not None
        self._log, self._replay = (None if path is None else Path(path) for path in (log, replay))

        fragments = as_plain(fragments)

        def prepare() -> Settings:
            folders = chosen_folders(self._log, self._replay)
            self._log, self._replay = (path and folder_at(path) for path in folders)
            made = Settings(
                Streaming(period, fragments_of(fragments), delay),
                quorum or Quorum(),
                merging or Merging(),
                mixing,
                staleness,
                on_time,
                lost_after_s,
            )
            if comm is not NON_MEMBER and not joins:
                size, needed = comm.size, made.quorum.of(comm.size)
                if on_time and needed < size:
                    raise ValueError(
                        f"on_time must have a quorum of all {size} workers, got {needed}: "
                        f"Quorum({size})"
                    )
                if len(comm.ranks_of(0)) > 1:
                    self._check_several_ranks(all_ranks(comm), on_time=on_time)
            if on_time and self._replay is not None:
                raise ValueError("on_time must be False in a replay, got True")
            return made

        def words(made: Settings) -> list[str]:
            plan = [] if isinstance(fragments, int) else [repr(list(names)) for names in fragments]
            folders = f"log: {self._log is not None}, replay: {self._replay is not None}"
            return [repr(made), f"lost_after_s: {made.lost_after_s}", folders, *plan]

        self.settings = agreed_among(comm, "settings", prepare, words)
        super().__init__(self.settings.streaming, comm, outer=outer, guard=Guard("leave out"))
        self._plan = fragments
        # Numbers may be set to 0 during training, and back, so the state stays complete.
        self._keys = () if outer is None else outer.kept
        self.engine.counting.steps_differ = True
        self._ledger = self.engine.counting.ledger
        self._part: Participant | None = None
        self._loaded: Mapping[str, Any] | None = None
        self._rests, self._buffers, self.pauses = True, FlushedBuffers(), Pauses()
        mark_asynchronous(comm, self)
        assert isinstance(self.engine.arrays, OwnedFragments)
        self._fragments = self.engine.arrays
        self._fragments.attach(self._begin, self._change, self._replay)

    def _make_ledger(self) -> Ledger:
        return Ledger(self.settings.streaming.fragments, nested=False)

    def _make_rule(self) -> Unweighted:
        return Unweighted(self)

    def _check_several_ranks(self, everybody: Communicator, *, on_time: bool) -> None:
        """Refuses what does not work if workers are several ranks.

        These wait for each other in every step, so they cannot also wait for other workers.
        """
        if on_time:
            raise ValueError(
                "on_time must be False if workers are several ranks, got True: use StreamingDiLoCo"
            )
        if self._log is not None or self._replay is not None:
            raise ValueError(
                "log and replay must be None if workers are several ranks, since their runs cannot "
                f"be replayed, got {str(self._log or self._replay)!r}"
            )
        if everybody.growable or DOOR in os.environ:
            raise ValueError(
                "workers of several ranks cannot join a running job, got one with --respawn or "
                "--door: start it without, and the others continue if one is lost"
            )

    @property
    def worker(self) -> int:
        """This worker's unique number: its rank, or a higher number if it joined later.

        Use it to seed the worker's random numbers. It is known once training has begun.
        """
        return self.comm.rank if self._part is None else self._part.roster.me

    @property
    def merged_samples(self) -> int:
        """The number of samples that all workers have contributed to this worker's model.

        It counts what ``record_samples`` has recorded, or steps if samples are not recorded. As
        fragments are merged in turn, it is their mean. If workers join and leave, use it for
        learning rates and the end of training.
        """
        seen = [] if self._loaded is None else self._loaded["seen"]
        if self._part is not None:
            seen = [offer.seen for offer in self._part.offers]
        return sum(seen) // max(1, len(seen))

    @property
    def leads(self) -> bool:
        """Whether this worker should do what only one does, such as writing the model.

        It is the first remaining original worker; if there is none, the first remaining
        replacement.
        """
        if self._part is None:
            return self.comm.rank == 0 and not self.comm.joining
        return self._part.roster.leads

    def role(self) -> tuple[int, bool]:
        return self.worker, self.leads

    def end_background_work(self) -> None:
        if self.begun:
            self.part.owner.close()

    @property
    def part(self) -> Participant:
        """This worker's state in asynchronous training.

        Raises:
            ValueError: before training has begun.
        """
        if self._part is None:
            raise ValueError("begin(params) must be called before the first local step, got none")
        return self._part

    @property
    def arenas(self) -> Sequence[Arena]:
        """The parameters with which it trains; empty before training has begun."""
        known = self.engine.trained.known
        return () if known is None else known.whole

    @property
    def is_flushed(self) -> bool:
        """Whether this worker has taken no step since the last flush."""
        return self._rests

    @property
    def is_reproducible(self) -> bool:
        """Whether the run is recorded or replayed, or does not depend on timing."""
        return bool(self.settings.on_time or self._log or self._replay)

    @property
    def _keeps_parameters(self) -> bool:
        """Whether the run is recorded or may be joined, so that its fragments must not change."""
        may_be_joined = self.comes or self.comm.growable or DOOR in os.environ
        return bool(self._log or self._replay or may_be_joined)

    def meet_for_change(self) -> None:
        """Waits for the remaining workers, before they change their parameters. Collective.

        Raises:
            ValueError: if training has begun, and is recorded or may be joined by workers.
        """
        if self._part is None:
            return
        if self._keeps_parameters:
            raise ValueError(
                "asynchronous training that is recorded, or that workers may join, must keep the "
                "parameters with which it began, got others: call flush(), and create another one"
            )
        self.pauses.pause(self._part, "a change of parameters")
        self._part.meetings.together("a change of parameters", lambda: None)

    def _change(self, before: Parameters, now: Parameters) -> None:
        """Flushes, and prepares to begin again without outer momentum. Collective, at any steps.

        Raises:
            ValueError: if the run is recorded, or workers may join it.
        """
        self.meet_for_change()
        # The samples of the step that is about to be taken count after the flush.
        samples = self.samples_of_step
        self.take_back_samples()
        with self.pauses.paused():
            self.flush(before.whole)
        if samples is not None:
            self.record_samples(samples)
        self._rule.evaluate(now.arenas)
        self._loaded = _restarted([offer.seen for offer in self.part.offers])

    def reset(self) -> None:
        """Discards the loaded outer state; raises ValueError once training has begun."""
        if self.begun:
            raise ValueError(
                "asynchronous training cannot go back to other values after its first step, since "
                "workers merge in the background: call flush(), and create another one"
            )
        if self._loaded is not None:
            self._loaded = _restarted(self._loaded["seen"])

    def check_companions(self, along: Sequence[Companion]) -> None:
        """Raises ValueError for anything but buffers, which are averaged in flushes."""
        if others := [entry.words for entry in along if not is_buffers(entry)]:
            raise ValueError(
                f"asynchronous training can only average parameters and buffers, got "
                f"{', '.join(others)}: leave out state=, or use a method with rounds of all "
                "workers, such as LocalSGD"
            )

    def _begin(self, arenas: Sequence[Arena]) -> None:
        """Splits the model into fragments, starting with the current parameters. Collective.

        Raises:
            ValueError: on every rank, if the plan or a name in ``plain`` does not fit.
            FileNotFoundError: if a file of the run to replay is missing.
        """

        def prepare() -> list[list[str]]:
            plan = checked_plan(arenas, self._plan)
            unknown = set(self.settings.merging.plain).difference(*plan)
            if unknown and not self.begun:
                raise ValueError(f"plain must name parameters, got unknown names {sorted(unknown)}")
            return plan

        plan = agreed_among(
            self.comm,
            "fragments",
            prepare,
            lambda made: [repr(names) for names in made],
            by_part=True,
        )
        # Until all workers have begun again, none must take another for lost.
        former = self._part
        self._part = Participant(
            arenas,
            plan,
            self.comm,
            self.outer,
            self._keys,
            self.settings,
            self.words(),
            self._log,
            self._replay,
        )
        if self._loaded is not None:
            self._part.load(self._loaded, self.step)
            self._loaded = None
        if self._part.joined is not None:
            self.step = self.comm.progress[0] = self._part.joined
            for index in range(self.settings.streaming.fragments):
                self._ledger.settle(index, self.step)
        # Observers start now, since all workers take part.
        self.engine.rounds.announce(arenas, self.comm, "round", self.step + 1)
        del former

    def average_parameters(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        """Counts a local step, applies merges that have arrived, and publishes due copies.

        Not collective; it does not wait, except with ``on_time`` and in a replay.

        Returns:
            Whether a merge was applied.

        Raises:
            ValueError: before ``begin``, or if the state of an optimizer should be averaged.
            Exception: an error that has ended this worker's merging in the background.

        Warns:
            UserWarning: once for each fragment whose last merge is too long ago.
        """
        self.check_companions(along)
        now = Now(self.engine.trained.of(params), self.step + 1, self._ledger)
        self.engine.rounds.watch.left_out = False
        if self.comm is not NON_MEMBER:
            part = self.part
            self.comm.progress[0], self._rests = now.step, False
            self.engine.rounds.announce(now.arenas, self.comm, "round", now.step)
            if self.outer is not None:
                self.outer.count_step()
            self.engine.counting.count_batch()
            own = self._ledger.of_step
            samples = self.comm.weight_of(own)
            if samples != own:
                # Those of this worker's other ranks count as well.
                self._ledger.record(int(samples or 0) - (own or 0))
            self._buffers.count_step(samples)
            part.step(now)
            self._tell("round", now)
        self.step = now.step
        self._ledger.of_step = None
        return now.taken > 0 or now.left_out

    def flush(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        """Sets all workers to the weighted mean of their parameters, without counting a step.

        It first applies merges that are due, and takes no outer step for the rest: called again it
        changes nothing, and the next outer step includes everything since the last one. Collective.
        Workers may call it after different numbers of steps. Lost workers are not
        waited for, and leave the group afterwards. Buffers in ``along`` are averaged, too.

        Raises:
            RankFailure: if workers are lost and the job is not fault-tolerant.
        """
        self.check_companions(along)
        if self.comm is NON_MEMBER:
            return False
        arenas = self.engine.trained.of(params)
        if not self.begun:
            self.begin(params)
        self.pauses.pause(self.part, "flush()")
        self.engine.rounds.announce(arenas, self.comm, "flush", self.step)
        self.engine.rounds.watch.left_out = False
        now = Now(arenas, self.step, self._ledger)
        self.part.flush(now)
        if along and not self.comes:
            self._buffers.average(along, self.part, left_out=now.left_out)
        self._tell("flush", now)
        self._rests = True
        return True

    def mean_of(self, params: Arenas) -> dict[str, Array]:
        """As in ``ModelAverager``, without weights. Lost workers are not waited for."""
        mean_of: partial[dict[str, Array]] = partial(super().mean_of, params)
        if self._part is None or self.comes:
            return mean_of()
        self.pauses.pause(self._part, "mean()")
        return self._part.meetings.together("mean()", mean_of)

    def group_due(self, step: int) -> Communicator | None:
        """Returns None, since no step is collective."""
        return None

    def allow_uneven(self, allowed: bool) -> None:
        if allowed and self.settings.on_time:
            raise ValueError(
                "uneven() does not work with on_time=True, with which workers wait for each "
                "other's steps: leave it out, or use StreamingDiLoCo"
            )

    def words(self) -> list[str]:
        plan = self._plan if isinstance(self._plan, int) else [list(names) for names in self._plan]
        return [*super().words(), f"fragments {plan!r}, {self.settings!r}"]

    def state_dict(self) -> dict[str, Any]:
        """The state, as in ``ModelAverager.state_dict``, with the fragments that this rank owns.

        Raises:
            ValueError: if steps were taken since the last ``flush``.
        """
        if not self._rests:
            raise ValueError(
                "flush(params) must be called directly before state_dict(), got steps since then"
            )
        own = self._loaded if self._part is None else self._part.state_dict()
        state = {**super().state_dict(), "decoupled": own}
        if self.comes:
            # It is a group of one, whatever rank the program sees.
            state["saved by"] = {**state["saved by"], "rank": 0}
        return state

    def resized_state(self, saved: SavedStates) -> dict[str, Any]:
        """This rank's state, from one that another number of workers has saved. Collective."""
        own = saved.own["decoupled"]
        if own is not None and own["owned"] is not None:
            # Only when training begins is it known which ranks need the fragments.
            parts = (state["decoupled"]["owned"] for _, state in saved.mine())
            own = {**own, "owned": {key: part[key] for part in parts for key in part}}
        return {**super().resized_state(saved), "decoupled": own}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a ``state_dict``, as ``ModelAverager`` does; only before training begins."""
        if not isinstance(state_dict, Mapping) or "decoupled" not in state_dict:
            found = list(state_dict) if isinstance(state_dict, Mapping) else state_dict
            raise ValueError(f"a DecoupledAverager's state must have 'decoupled', got {found!r}")
        saved, count = state_dict["decoupled"], self.settings.streaming.fragments
        if saved is not None and len(saved["numbers"]) != count:
            raise ValueError(f"saved fragments must be {count}, got {len(saved['numbers'])}")
        if self.begun:
            self.reset()
        # Earlier releases had frozen parameters in the fragments, which such a run cannot change.
        frozen = sorted(set(state_dict.get("frozen", ())).intersection(state_dict.get("order", ())))
        if frozen and self._keeps_parameters:
            self._fragments.include_frozen(frozen)
        super().load_state_dict(state_dict)
        self._loaded = saved

    def _tell(self, kind: Kind, now: Now) -> None:
        noting = [observer for observer in self.observers if isinstance(observer, Noting)]
        for line in self.part.new_events() if noting else ():
            for observer in noting:
                observer.note(line)
        self.engine.rounds.watch.left_out = now.left_out
        if now.taken:
            moved = Traffic(calls=now.taken, host_read=now.nbytes)
            self.engine.rounds.complete(now.arenas, self.comm, kind, now.step, moved)


def _restarted(seen: Sequence[int]) -> dict[str, Any]:
    """The state before any merge, for fragments that have seen these numbers of samples."""
    return {"numbers": [0] * len(seen), "seen": [*seen], "owned": None}
