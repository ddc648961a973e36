"""Decoupled DiLoCo: asynchronous training without a barrier.

Each worker publishes copies of its fragments in turn, in shared memory and to other hosts. The
fragment's owner merges the copies in the background once enough workers have published one. Every
worker applies the merged fragment after its next step. Only creating the averager, the first step
and ``flush`` are collective.

Source: Decoupled DiLoCo (arXiv 2604.21428).
"""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

from localsgd.arrays import Plan, fragments_of
from localsgd.averagers.decoupled.history import chosen_folders
from localsgd.averagers.decoupled.invitation import DOOR
from localsgd.averagers.decoupled.rule import Decoupled
from localsgd.averagers.decoupled.settings import Merging, Quorum, Settings
from localsgd.checks import agreed_among, as_plain
from localsgd.checks.folder_lock import folder_at
from localsgd.comm import NON_MEMBER, all_ranks
from localsgd.comm.communicator import Communicator
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.averager import ModelAverager
from localsgd.core.guard import Guard
from localsgd.core.schedules import Streaming
from localsgd.outer import OuterOptimizer


class DecoupledAverager(ModelAverager):
    """Merges a model in fragments among workers that do not wait for each other.

    A copy with NaN, or one that is far from the others, is excluded. Its worker then restarts from
    the last merges, and the optimizer wrapper resets its state. A step does not wait, except
    with ``on_time`` and in a replay. Workers may call ``flush`` after different numbers of steps,
    and must call it directly before ``state_dict``.

    Attributes:
        settings: the arguments.
    """

    rule: Decoupled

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
        rule = partial(
            Decoupled,
            settings=self.settings,
            fragments=fragments,
            log=self._log,
            replay=self._replay,
        )
        guard = Guard("leave out")
        super().__init__(self.settings.streaming, comm, outer=outer, guard=guard, rule=rule)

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
        return self.rule.worker

    @property
    def merged_samples(self) -> int:
        """The number of samples that all workers have contributed to this worker's model.

        It counts what ``record_samples`` has recorded, or steps if samples are not recorded. As
        fragments are merged in turn, it is their mean. If workers join and leave, use it for
        learning rates and the end of training.
        """
        return self.rule.merged_samples

    @property
    def leads(self) -> bool:
        """Whether this worker should do what only one does, such as writing the model.

        It is the first remaining original worker; if there is none, the first remaining
        replacement.
        """
        return self.rule.leads
