"""``Writes``: lets all workers continue from a model that the program has loaded or restored.

Otherwise synchronous workers would train different models, and an outer step would take the
difference for progress, which its momentum repeats. ``write_detector.py`` notices such a write.

A write is not collective, so a worker tells the others in its next collective. A training without
writes sends no further message:

- Instead of a blocking call, the worker calls an exchange. The others' calls fail to match it.
- In a round in the background it sends NaN, so the round fails on all ranks at the same step.
- torch's ``GradientStage`` sends a flag with the gradients.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from localsgd.arrays import Arena
from localsgd.comm import NON_MEMBER, MismatchError, NotFiniteError
from localsgd.comm.errors import name_ranks
from localsgd.comm.support.log import log
from localsgd.core.averager import ModelAverager
from localsgd.core.options.write_detector import Report, Weights, WriteDetector
from localsgd.core.refusals.replicas import first_unequal
from localsgd.core.stages import Calls

if TYPE_CHECKING:
    from localsgd.core.optimizer import PostLocalSGDOptimizer

_LABEL = "a restart after load_state_dict() of the model, which all ranks must call"


class Writes:
    """The stage that tells all ranks of a write, and lets them continue from the new weights."""

    def __init__(self, averager: ModelAverager, weights: Weights) -> None:
        self.detector = WriteDetector(averager, weights)
        self._averager = averager
        self._weights = weights
        self._has_logged = False

    # The stages

    def __call__(self, training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
        averager = self._averager
        detector = self.detector
        if averager.comm is NON_MEMBER:
            return calls
        is_for_warmup = not (detector.has_anchor or averager.rule.policy.adjusts)
        if is_for_warmup and (training.gradients is None or not detector.is_synchronous):
            return calls

        def step(*args: Any, **kwargs: Any) -> Any:
            if not detector.has_looked:
                detector.look()
            if detector.was_told:
                self._reunite()
            return calls.step(*args, **kwargs)

        def counted(count: Callable[[], object]) -> object:
            # The optimizer takes no step if this worker skips it or is out of data.
            if not detector.has_looked:
                detector.look()
            if detector.was_told:
                self._reunite()
            had_round = self._count_or_restart(count) if detector.always_samples else count()
            detector.remember(had_round=bool(had_round))
            if is_for_warmup and not detector.is_synchronous:
                training._stages.invalidate()
            return had_round

        return replace(
            calls,
            step=step,
            count=partial(counted, calls.count),
            sit_out=partial(counted, calls.sit_out),
            flush=partial(self._flush, calls.flush),
        )

    def announce_with_gradients(self, training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
        """The stage for numpy, in which ``step`` averages the gradients."""
        detector = self.detector
        if training.gradients is None or self._averager.comm is NON_MEMBER:
            return calls
        if not (self._averager.rule.policy.adjusts or detector.is_synchronous):
            return calls

        def announced(call: Callable[..., Any], *args: Any) -> Any:
            if not detector.is_synchronous:
                return call(*args)
            detector.look()
            if detector.report.is_replaced:
                self._interrupt()
            else:
                try:
                    return call(*args)
                except MismatchError as error:
                    if _LABEL not in str(error):
                        raise
            calls.hold(self._reunite)
            return call(*args)

        step = partial(announced, calls.step)
        return replace(calls, step=step, skip=partial(announced, calls.skip))

    # Meetings; all of this is collective

    def _interrupt(self) -> None:
        """Takes the place of a blocking call, which then fails on the workers without a write."""
        with suppress(MismatchError):
            self._averager.comm.collect_ranks(None, label=_LABEL)

    def _count_or_restart(self, count: Callable[[], object]) -> object:
        rule = self._averager.rule
        failure = None
        may_have_write = self.detector.report.is_replaced or self._weights.is_behind
        if not (may_have_write and self._announce()):
            try:
                return count()
            except MismatchError as error:
                if _LABEL not in str(error):
                    raise
            except NotFiniteError as error:
                if not self._sends_nan:
                    raise
                failure = error
            finally:
                rule.rounds.is_stale = False
        label = f"{_LABEL}, before the round after step {rule.step + 1}"
        if not self._restart(self._reports(label)) and failure is not None:
            raise failure
        return count()

    @property
    def _sends_nan(self) -> bool:
        rule = self._averager.rule
        return rule.runs_in_background and rule.guard.not_finite == "raise"

    def _announce(self) -> bool:
        """Tells of a write if a round of all is due; returns whether the workers meet instead."""
        rule = self._averager.rule
        if rule.next_group() is not rule.comm:
            return False
        if not rule.runs_in_background:
            self._weights.wait()
        if self._sends_nan:
            rule.rounds.is_stale = self.detector.report.is_replaced
            return False
        if self.detector.report.is_replaced:
            self._interrupt()
        return self.detector.report.is_replaced

    def _flush(self, flush: Callable[[], object]) -> object:
        rule = self._averager.rule
        detector = self.detector
        detector.record_loads()
        if not (detector.always_samples or detector.is_synchronous) or not rule.trained.has_started:
            return flush()
        is_written = detector.is_written()
        label = f"flush after step {rule.step}"
        with rule.policy.communicating():
            found = rule.comm.collect_ranks([is_written, *detector.report], label=label)
        reports = [Report(*report) for _, *report in found]
        # If all have swapped in a moving average, only the next step shows whether it stays.
        waits = all(is_written for is_written, *_ in found) and not rule.runs_in_background
        if not waits:
            pairs = zip(found, reports, strict=True)
            reports = [own._replace(is_replaced=own.is_replaced or seen[0]) for seen, own in pairs]
        has_met = self._reunite(reports) if detector.is_synchronous else self._restart(reports)
        had_round = flush()
        detector.remember(had_round=True, keeps_sample=waits and not has_met)
        return had_round

    def _reports(self, label: str) -> list[Report]:
        """Those of all ranks."""
        rule = self._averager.rule
        self._weights.wait()
        with rule.policy.communicating():
            found = rule.comm.collect_ranks([*self.detector.report], label=label)
        return [Report(*report) for report in found]

    def _sources(self, reports: Sequence[Report]) -> list[int]:
        """The workers with the new weights. One may have loaded those that it already had.

        Raises:
            MismatchError: if others have loaded weights, and the first has not.
        """
        comm = self._averager.comm
        loaders = [rank for rank, report in enumerate(reports) if report.is_loaded]
        since = min((reports[rank].load_step for rank in loaders), default=None)

        def is_source(report: Report) -> bool:
            return report.is_replaced or (since is not None and report.load_step >= since)

        workers = range(comm.size)
        sources = [w for w in workers if any(is_source(reports[r]) for r in comm.ranks_of(w))]
        if loaders and 0 not in sources:
            raise MismatchError(
                f"load_state_dict() has changed the model on {name_ranks(loaders)}, but not on "
                "rank 0: load the weights on all ranks, or on rank 0, whose weights all then get"
            )
        return sources

    def _take_mean_of(self, sources: Sequence[int], arenas: Sequence[Arena]) -> None:
        rule = self._averager.rule
        comm = rule.comm
        rule.rounds.average(comm, arenas, float(comm.rank in sources), "loaded weights")

    def _restart(self, reports: Sequence[Report]) -> bool:
        """Begins the rounds again from the new weights; False if no worker has any."""
        if not any(report.is_replaced for report in reports):
            return False
        rule = self._averager.rule
        comm = rule.comm
        sources = self._sources(reports)
        # A broadcast of rank 0's weights changes them only on the others.
        sources = sources if 0 in sources else [*range(comm.size)]
        with self._weights.arenas() as arenas:
            trained = rule.trained.of(arenas)
            frozen = rule.trained.frozen
            rule.reset()
            self._take_mean_of(sources, trained)
            rule.continue_with(arenas, frozen=frozen, by_name=False)
        self._finish(sources, "so outer momentum starts again")
        return True

    def _reunite(self, reports: Sequence[Report] | None = None) -> bool:
        """Gives synchronous workers the new weights of the first; False if no worker has any."""
        rule = self._averager.rule
        comm = rule.comm
        label = f"{_LABEL}, in step {rule.step + 1}"
        reports = reports or self._reports(label)
        self.detector.was_told = False
        if not any(report.is_replaced for report in reports):
            return False
        sources = self._sources(reports)
        if len(sources) == comm.size:
            self.detector.report = Report()
            return True
        with rule.policy.communicating(), self._weights.arenas() as arenas:
            trained = rule.trained.of(arenas)
            if 0 in sources:
                self._take_mean_of([0], trained)
            elif first_unequal(comm, trained, label) is not None:
                raise MismatchError(
                    "workers that average gradients must have equal weights, but the program has "
                    f"replaced those of worker {sources[0]}, and not those of rank 0: replace them "
                    "on all ranks, or on rank 0, whose weights all then get"
                )
        if 0 not in sources:
            self.detector.report = Report()
            return True
        if rule.copy_optimizer is None:
            self._finish([0], "so all get the weights of rank 0")
        else:
            rule.copy_optimizer(True)
            self._finish([0], "so all get the weights and optimizer state of rank 0")
        return True

    def share_loads(self) -> None:
        """For a rule that restarts its rounds itself: gives all workers the weights of a load."""
        self.detector.record_loads()
        reports = self._reports(_LABEL)
        comm = self._averager.comm
        if not any(report.is_loaded for report in reports):
            return
        sources = self._sources(reports)
        if len(sources) < comm.size:
            with self._weights.arenas() as arenas:
                self._take_mean_of(sources, arenas)
            self._weights.share_untrained()
        self.detector.report = Report()

    def _finish(self, sources: Sequence[int], outcome: str) -> None:
        comm = self._averager.comm
        is_of_all = len(sources) == comm.size
        if not is_of_all:
            self._weights.share_untrained()
        self.detector.report = Report()
        self.detector.was_told = False
        if comm.rank == comm.part == 0 and not self._has_logged:
            where = "" if is_of_all else " on only some workers"
            say = log.info if is_of_all else log.warning
            say(f"the program has replaced the model's weights{where}, {outcome}")
        self._has_logged = True
