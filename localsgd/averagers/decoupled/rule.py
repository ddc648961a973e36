"""``Decoupled``: the rule of asynchronous training; ``DecoupledAverager`` explains it."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from localsgd.arrays import Arena, Arenas, FlatArrays, Plan, checked_plan
from localsgd.arrays.resizing import SavedStates
from localsgd.averagers.decoupled.arrays import OwnedFragments
from localsgd.averagers.decoupled.buffers import FlushedBuffers
from localsgd.averagers.decoupled.exchange import Now
from localsgd.averagers.decoupled.invitation import DOOR
from localsgd.averagers.decoupled.participant import Participant
from localsgd.averagers.decoupled.pauses import Pauses
from localsgd.averagers.decoupled.settings import Settings
from localsgd.checks import agreed_among
from localsgd.comm import NON_MEMBER
from localsgd.comm.communicator import Array, Communicator, Traffic
from localsgd.core.companions import Companion, is_buffers
from localsgd.core.counting import Ledger
from localsgd.core.listeners import Kind
from localsgd.core.rule import Rule, Setup
from localsgd.core.supports import Supports
from localsgd.data import mark_asynchronous
from localsgd.store import Parameters


class Decoupled(Rule):
    """Publishes copies of fragments and applies merges, without waiting for other workers.

    Attributes:
        settings: the averager's arguments.
        pauses: lets checkpoints interrupt the training.
    """

    supports = Supports(companions=False, verify=False, new_schedule=False, survival=False)
    is_collective = False
    arrays: OwnedFragments

    def __init__(
        self,
        setup: Setup,
        settings: Settings,
        fragments: int | Plan,
        log: Path | None,
        replay: Path | None,
    ) -> None:
        arrays = OwnedFragments(setup.rounds)
        arrays.optimizer = setup.outer
        super().__init__(setup, arrays)
        self.settings = settings
        self.pauses = Pauses()
        self._plan = fragments
        self._log = log
        self._replay = replay
        # Numbers may be set to 0 during training, and back, so the state stays complete.
        self._keys = () if setup.outer is None else setup.outer.kept
        self._ledger = Ledger(settings.streaming.fragments, nested=False)
        self.counting.ledger = self._ledger
        self.counting.steps_differ = True
        self._part: Participant | None = None
        self._loaded: Mapping[str, Any] | None = None
        self._rests = True
        self._buffers = FlushedBuffers()
        mark_asynchronous(self.comm, self)
        arrays.attach(self._begin, self._change, replay)

    def evaluate(self, copies: Sequence[FlatArrays]) -> None:
        """Without weights, because the samples since the last merge differ between fragments."""
        self.rounds.average(self.comm, copies, None, "the mean of all workers")

    @property
    def worker(self) -> int:
        return self.comm.rank if self._part is None else self._part.roster.me

    @property
    def merged_samples(self) -> int:
        seen = [] if self._loaded is None else self._loaded["seen"]
        if self._part is not None:
            seen = [offer.seen for offer in self._part.offers]
        return sum(seen) // max(1, len(seen))

    @property
    def leads(self) -> bool:
        if self._part is None:
            return self.comm.rank == 0 and not self.comm.joining
        return self._part.roster.leads

    def role(self) -> tuple[int, bool]:
        return self.worker, self.leads

    def close(self) -> None:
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
        known = self.trained.known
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
        may_be_joined = self.has_joined or self.comm.growable or DOOR in os.environ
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
        samples = self.counting.samples_of_step
        self.counting.take_back()
        with self.pauses.paused():
            self.flush(before.whole)
        if samples is not None:
            self.counting.record(samples)
        self.evaluate(now.arenas)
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
            self.description(),
            self._log,
            self._replay,
        )
        if self._loaded is not None:
            self._part.load(self._loaded, self.step)
            self._loaded = None
        if self._part.joined is not None:
            self.counting.step = self.comm.progress[0] = self._part.joined
            for index in range(self.settings.streaming.fragments):
                self._ledger.settle(index, self.step)
        # Listeners start now, since all workers take part.
        self.rounds.announce(arenas, self.comm, "round", self.step + 1)
        del former

    def after_step(self, params: Arenas, step: int, along: Sequence[Companion]) -> bool:
        """Applies merges that have arrived, and publishes due copies.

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
        now = Now(self.trained.of(params), step, self._ledger)
        self.rounds.watch.left_out = False
        if self.comm is not NON_MEMBER:
            part = self.part
            self.comm.progress[0], self._rests = now.step, False
            self.rounds.announce(now.arenas, self.comm, "round", now.step)
            if self.outer is not None:
                self.outer.count_step()
            self.counting.count_batch()
            own = self._ledger.of_step
            samples = self.comm.weight_of(own)
            if samples != own:
                # Those of this worker's other ranks count as well.
                self._ledger.record(int(samples or 0) - (own or 0))
            self._buffers.count_step(samples)
            part.step(now)
            self._tell("round", now)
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
        arenas = self.trained.of(params)
        if not self.begun:
            self.begin(params)
        self.pauses.pause(self.part, "flush()")
        self.rounds.announce(arenas, self.comm, "flush", self.step)
        self.rounds.watch.left_out = False
        now = Now(arenas, self.step, self._ledger)
        self.part.flush(now)
        if along and not self.has_joined:
            self._buffers.average(along, self.part, left_out=now.left_out)
        self._tell("flush", now)
        self._rests = True
        return True

    def mean_of(self, params: Arenas) -> dict[str, Array]:
        """As in ``ModelAverager``, without weights. Lost workers are not waited for."""
        mean_of: partial[dict[str, Array]] = partial(super().mean_of, params)
        if self._part is None or self.has_joined:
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

    def description(self) -> list[str]:
        plan = self._plan if isinstance(self._plan, int) else [list(names) for names in self._plan]
        return [*super().description(), f"fragments {plan!r}, {self.settings!r}"]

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
        if self.has_joined:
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
            self.arrays.include_frozen(frozen)
        super().load_state_dict(state_dict)
        self._loaded = saved

    def _tell(self, kind: Kind, now: Now) -> None:
        listeners = self.rounds.listeners
        for line in self.part.new_events() if listeners else ():
            for listener in listeners:
                listener.note(line)
        self.rounds.watch.left_out = now.left_out
        if now.taken:
            moved = Traffic(calls=now.taken, host_read=now.nbytes)
            self.rounds.complete(now.arenas, self.comm, kind, now.step, moved)


def _restarted(seen: Sequence[int]) -> dict[str, Any]:
    """The state before any merge, for fragments that have seen these numbers of samples."""
    return {"numbers": [0] * len(seen), "seen": [*seen], "owned": None}
