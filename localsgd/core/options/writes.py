"""``Writes``: lets all workers continue from a model that the program has loaded or restored.

Otherwise synchronous workers would train different models, and an outer step would take the
difference for progress, which its momentum repeats. The inputs are samples of the weights
(``replacements.py``) and, in PyTorch, calls of ``load_state_dict``.

A write is not collective, so a worker tells the others in its next collective. A training without
writes sends no further message:

- Instead of a blocking call, the worker calls an exchange. The others' calls fail to match it.
- In a round in the background it sends NaN, so the round fails on all ranks at the same step.
- torch's ``GradientStage`` sends a flag with the gradients.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from localsgd.arrays import Arena
from localsgd.comm import NON_MEMBER, MismatchError, NotFiniteError
from localsgd.comm.communicator import Array
from localsgd.comm.errors import name_ranks
from localsgd.comm.support.log import log
from localsgd.core.averager import ModelAverager
from localsgd.core.options.replacements import Replacements
from localsgd.core.refusals.replicas import first_unequal
from localsgd.core.stages import Calls

if TYPE_CHECKING:
    from localsgd.core.optimizer import PostLocalSGDOptimizer

# The entry in an averager's state for a write of which the other workers have not learned yet.
REPLACED = "weights were replaced"
_LABEL = "a restart after load_state_dict() of the model, which all ranks must call"


class Weights(Protocol):
    """A training's model, in numpy or in PyTorch."""

    @property
    def has_notes(self) -> bool:
        """Whether the program has read or loaded a state dict since the last step."""

    @property
    def is_behind(self) -> bool:
        """Whether samples are still on a device."""

    def sample(self, receive: Callable[[Array], object]) -> None:
        """Passes on a sample of the current values, perhaps later, but in the order of calls."""

    def wait(self) -> None:
        """Passes on all samples that are still on a device."""

    def is_loaded(self) -> bool | None:
        """Whether a load since the last step has changed the values; None without any load."""

    def forget_loads(self) -> None: ...

    def arenas(self) -> AbstractContextManager[Sequence[Arena]]:
        """A block with the trained values."""

    def share_untrained(self) -> None:
        """Gives all workers the first one's frozen values and buffers. Collective."""


class _Report(NamedTuple):
    """What a rank knows of its writes.

    Attributes:
        is_replaced: whether it has other weights than training has left.
        is_loaded: whether a load has done that.
        load_step: the step of its last load, also of one that changed nothing; -1 for none.
    """

    is_replaced: bool = False
    is_loaded: bool = False
    load_step: int = -1


class Writes:
    """The stage that watches one training. Without an anchor, it serves only synchronous steps."""

    def __init__(self, averager: ModelAverager, weights: Weights) -> None:
        self._averager = averager
        self.weights = weights
        # The safeguards of the auto-tuner restart its rounds.
        self._has_anchor = averager.rule.keeps_arrays and not averager.rule.policy.adjusts
        # An asynchronous rule changes the weights between steps itself.
        self._always_samples = self._has_anchor and averager.rule.is_collective
        self._replacements = Replacements()
        self._report = _Report()
        # The step, the rounds and the parameters at the last sample. If the program changes them
        # itself, the next sample cannot be compared with it.
        self._sampled: object = None
        self._has_looked = False
        self._has_news = False
        self._has_logged = False

    # What a rank sees; nothing here is collective

    def notes(self) -> dict[str, bool]:
        """What the averager's state needs. It waits for a device."""
        is_pending = self._has_anchor and (self._is_written() or self.has_news())
        return {REPLACED: True} if is_pending else {}

    def _is_written(self) -> bool:
        """Whether the samples show a write since the last step, which may still be undone."""
        rule = self._averager.rule
        samples: list[Array] = []
        if self._sampled == (rule.counting.step, rule.rounds.count, rule.trained.known):
            self.weights.sample(samples.append)
        self.weights.wait()
        return any(map(self._replacements.is_replaced_by, samples))

    def reset(self) -> None:
        """Call it when the program restarts the rounds itself."""
        self.weights.forget_loads()
        self.resume({})

    def resume(self, state: Mapping[str, Any]) -> None:
        """Call it with an averager's state, after that was loaded."""
        self.weights.wait()
        if not self._is_synchronous:
            self.weights.forget_loads()
        self._replacements = Replacements()
        self._report = _Report(bool(state.get(REPLACED, False)))
        self._has_looked = False
        self._has_news = False

    def record_loads(self) -> None:
        """Call it before a step or a round changes the weights."""
        is_loaded = self.weights.is_loaded()
        self.weights.forget_loads()
        if is_loaded:
            self._report = _Report(True, True, self._averager.step)
        elif is_loaded is not None and not self._report.is_loaded:
            self._report = self._report._replace(load_step=self._averager.step)

    def forget_harmless_load(self, is_harmful: Callable[[], bool]) -> None:
        """For a rule that judges the size of writes itself."""
        if self._report.is_replaced and not is_harmful():
            self._report = self._report._replace(is_replaced=False, is_loaded=False)

    @property
    def _is_synchronous(self) -> bool:
        averager = self._averager
        return averager.rule.policy.averages_gradients and averager.comm.size > 1

    def _look(self) -> None:
        self._has_looked = True
        rule = self._averager.rule
        if self.weights.has_notes:
            self.record_loads()
        if self._report.is_replaced and not rule.is_collective:
            raise ValueError(
                "asynchronous training cannot continue from weights that load_state_dict() has "
                "replaced: load the optimizer's state too, or start a new training from them"
            )
        if self._always_samples or self._is_synchronous:
            if self._sampled != (rule.counting.step, rule.rounds.count, rule.trained.known):
                self.weights.wait()
                self._replacements = Replacements()
            self.weights.sample(self._judge)

    def _judge(self, sample: Array) -> None:
        if self._replacements.before_step(sample):
            self._report = self._report._replace(is_replaced=True)

    def _remember(self, *, had_round: bool, keeps_sample: bool = False) -> None:
        self._has_looked = False
        if self._always_samples or self._is_synchronous:
            rule = self._averager.rule
            self._sampled = rule.counting.step, rule.rounds.count, rule.trained.known
            if not keeps_sample:
                self.weights.sample(partial(self._replacements.after_step, had_round))

    def has_news(self) -> bool:
        return self._report.is_replaced or bool(self.weights.is_loaded())

    def receive_news(self) -> None:
        self._has_news = True

    # The stages

    def __call__(self, training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
        averager = self._averager
        if averager.comm is NON_MEMBER:
            return calls
        is_for_warmup = not (self._has_anchor or averager.rule.policy.adjusts)
        if is_for_warmup and (training.gradients is None or not self._is_synchronous):
            return calls

        def step(*args: Any, **kwargs: Any) -> Any:
            if not self._has_looked:
                self._look()
            if self._has_news:
                self._reunite()
            return calls.step(*args, **kwargs)

        def counted(count: Callable[[], object]) -> object:
            # The optimizer takes no step if this worker skips it or is out of data.
            if not self._has_looked:
                self._look()
            if self._has_news:
                self._reunite()
            had_round = self._count_or_restart(count) if self._always_samples else count()
            self._remember(had_round=bool(had_round))
            if is_for_warmup and not self._is_synchronous:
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
        if training.gradients is None or self._averager.comm is NON_MEMBER:
            return calls
        if not (self._averager.rule.policy.adjusts or self._is_synchronous):
            return calls

        def announced(call: Callable[..., Any], *args: Any) -> Any:
            if not self._is_synchronous:
                return call(*args)
            self._look()
            if self._report.is_replaced:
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
        if not ((self._report.is_replaced or self.weights.is_behind) and self._announce()):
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
            self.weights.wait()
        if self._sends_nan:
            rule.rounds.is_stale = self._report.is_replaced
            return False
        if self._report.is_replaced:
            self._interrupt()
        return self._report.is_replaced

    def _flush(self, flush: Callable[[], object]) -> object:
        rule = self._averager.rule
        self.record_loads()
        if not (self._always_samples or self._is_synchronous) or not rule.trained.has_started:
            return flush()
        is_written = self._is_written()
        label = f"flush after step {rule.step}"
        with rule.policy.communicating():
            found = rule.comm.collect_ranks([is_written, *self._report], label=label)
        reports = [_Report(*report) for _, *report in found]
        # If all have swapped in a moving average, only the next step shows whether it stays.
        waits = all(is_written for is_written, *_ in found) and not rule.runs_in_background
        if not waits:
            pairs = zip(found, reports, strict=True)
            reports = [own._replace(is_replaced=own.is_replaced or seen[0]) for seen, own in pairs]
        has_met = self._reunite(reports) if self._is_synchronous else self._restart(reports)
        had_round = flush()
        self._remember(had_round=True, keeps_sample=waits and not has_met)
        return had_round

    def _reports(self, label: str) -> list[_Report]:
        """Those of all ranks."""
        rule = self._averager.rule
        self.weights.wait()
        with rule.policy.communicating():
            found = rule.comm.collect_ranks([*self._report], label=label)
        return [_Report(*report) for report in found]

    def _sources(self, reports: Sequence[_Report]) -> list[int]:
        """The workers with the new weights. One may have loaded those that it already had.

        Raises:
            MismatchError: if others have loaded weights, and the first has not.
        """
        comm = self._averager.comm
        loaders = [rank for rank, report in enumerate(reports) if report.is_loaded]
        since = min((reports[rank].load_step for rank in loaders), default=None)

        def is_source(report: _Report) -> bool:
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

    def _restart(self, reports: Sequence[_Report]) -> bool:
        """Begins the rounds again from the new weights; False if no worker has any."""
        if not any(report.is_replaced for report in reports):
            return False
        rule = self._averager.rule
        comm = rule.comm
        sources = self._sources(reports)
        # A broadcast of rank 0's weights changes them only on the others.
        sources = sources if 0 in sources else [*range(comm.size)]
        with self.weights.arenas() as arenas:
            trained = rule.trained.of(arenas)
            frozen = rule.trained.frozen
            rule.reset()
            self._take_mean_of(sources, trained)
            rule.continue_with(arenas, frozen=frozen, by_name=False)
        self._finish(sources, "so outer momentum starts again")
        return True

    def _reunite(self, reports: Sequence[_Report] | None = None) -> bool:
        """Gives synchronous workers the new weights of the first; False if no worker has any."""
        rule = self._averager.rule
        comm = rule.comm
        label = f"{_LABEL}, in step {rule.step + 1}"
        reports = reports or self._reports(label)
        self._has_news = False
        if not any(report.is_replaced for report in reports):
            return False
        sources = self._sources(reports)
        if len(sources) == comm.size:
            self._report = _Report()
            return True
        with rule.policy.communicating(), self.weights.arenas() as arenas:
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
            self._report = _Report()
            return True
        if rule.copy_optimizer is None:
            self._finish([0], "so all get the weights of rank 0")
        else:
            rule.copy_optimizer(True)
            self._finish([0], "so all get the weights and optimizer state of rank 0")
        return True

    def share_loads(self) -> None:
        """For a rule that restarts its rounds itself: gives all workers the weights of a load."""
        self.record_loads()
        reports = self._reports(_LABEL)
        comm = self._averager.comm
        if not any(report.is_loaded for report in reports):
            return
        sources = self._sources(reports)
        if len(sources) < comm.size:
            with self.weights.arenas() as arenas:
                self._take_mean_of(sources, arenas)
            self.weights.share_untrained()
        self._report = _Report()

    def _finish(self, sources: Sequence[int], outcome: str) -> None:
        comm = self._averager.comm
        is_of_all = len(sources) == comm.size
        if not is_of_all:
            self.weights.share_untrained()
        self._report = _Report()
        self._has_news = False
        if comm.rank == comm.part == 0 and not self._has_logged:
            where = "" if is_of_all else " on only some workers"
            say = log.info if is_of_all else log.warning
            say(f"the program has replaced the model's weights{where}, {outcome}")
        self._has_logged = True
