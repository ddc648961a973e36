"""``WriteDetector``: notices that the program has loaded or restored this rank's weights.

Its inputs are samples of the weights (``replacements.py``) and, in PyTorch, calls of
``load_state_dict``. Nothing here is collective; ``writes.py`` tells the other ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, NamedTuple, Protocol

from localsgd.arrays import Arena
from localsgd.comm.communicator import Array
from localsgd.core.averager import ModelAverager
from localsgd.core.options.replacements import Replacements

# The entry in an averager's state for a write of which the other workers have not learned yet.
REPLACED = "weights were replaced"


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


class Report(NamedTuple):
    """What a rank knows of its writes.

    Attributes:
        is_replaced: whether it has other weights than training has left.
        is_loaded: whether a load has done that.
        load_step: the step of its last load, also of one that changed nothing; -1 for none.
    """

    is_replaced: bool = False
    is_loaded: bool = False
    load_step: int = -1


class WriteDetector:
    """Detects writes between steps. Without an anchor, it samples only in synchronous steps.

    Attributes:
        report: what the other ranks have not learned yet.
        was_told: whether a flag in the gradients has said that some rank has a write.
        has_looked: whether ``look`` was called in this step.
    """

    def __init__(self, averager: ModelAverager, weights: Weights) -> None:
        self._averager = averager
        self.weights = weights
        # The safeguards of the auto-tuner restart its rounds.
        self.has_anchor = averager.rule.keeps_arrays and not averager.rule.policy.adjusts
        # An asynchronous rule changes the weights between steps itself.
        self.always_samples = self.has_anchor and averager.rule.is_collective
        self.report = Report()
        self.was_told = False
        self.has_looked = False
        self._replacements = Replacements()
        # The step, the rounds and the parameters at the last sample. If the program changes them
        # itself, the next sample cannot be compared with it.
        self._sampled: object = None

    def notes(self) -> dict[str, bool]:
        """What the averager's state needs. It waits for a device."""
        is_pending = self.has_anchor and (self.is_written() or self.has_news())
        return {REPLACED: True} if is_pending else {}

    def is_written(self) -> bool:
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
        if not self.is_synchronous:
            self.weights.forget_loads()
        self._replacements = Replacements()
        self.report = Report(bool(state.get(REPLACED, False)))
        self.has_looked = False
        self.was_told = False

    def record_loads(self) -> None:
        """Call it before a step or a round changes the weights."""
        is_loaded = self.weights.is_loaded()
        self.weights.forget_loads()
        if is_loaded:
            self.report = Report(True, True, self._averager.step)
        elif is_loaded is not None and not self.report.is_loaded:
            self.report = self.report._replace(load_step=self._averager.step)

    def forget_harmless_load(self, is_harmful: Callable[[], bool]) -> None:
        """For a rule that judges the size of writes itself."""
        if self.report.is_replaced and not is_harmful():
            self.report = self.report._replace(is_replaced=False, is_loaded=False)

    @property
    def is_synchronous(self) -> bool:
        """Whether several workers average their gradients in this step."""
        averager = self._averager
        return averager.rule.policy.averages_gradients and averager.comm.size > 1

    def look(self) -> None:
        """Compares the weights with those after the last step; call it before they change."""
        self.has_looked = True
        rule = self._averager.rule
        if self.weights.has_notes:
            self.record_loads()
        if self.report.is_replaced and not rule.is_collective:
            raise ValueError(
                "asynchronous training cannot continue from weights that load_state_dict() has "
                "replaced: load the optimizer's state too, or start a new training from them"
            )
        if self.always_samples or self.is_synchronous:
            if self._sampled != (rule.counting.step, rule.rounds.count, rule.trained.known):
                self.weights.wait()
                self._replacements = Replacements()
            self.weights.sample(self._judge)

    def _judge(self, sample: Array) -> None:
        if self._replacements.before_step(sample):
            self.report = self.report._replace(is_replaced=True)

    def remember(self, *, had_round: bool, keeps_sample: bool = False) -> None:
        """Samples the weights after a step or a flush, for the next ``look``."""
        self.has_looked = False
        if self.always_samples or self.is_synchronous:
            rule = self._averager.rule
            self._sampled = rule.counting.step, rule.rounds.count, rule.trained.known
            if not keeps_sample:
                self.weights.sample(partial(self._replacements.after_step, had_round))

    def has_news(self) -> bool:
        """Whether this rank has a write of which the others must learn."""
        return self.report.is_replaced or bool(self.weights.is_loaded())

    def receive_news(self) -> None:
        self.was_told = True
