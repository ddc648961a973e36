"""``Chooser``: measures at some steps, and says when training should change its setting.

All ranks compute the choice from the same collected times, so they choose alike. A measurement
changes no parameter; a run therefore depends only on the settings and their steps.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import astuple, replace
from typing import Any

from localsgd.arrays import Arena
from localsgd.auto.rule import Costs, Trainee, choose, still_suits
from localsgd.auto.setting import CODECS, Setting
from localsgd.auto.stopwatch import Laps, Stopwatch, probe
from localsgd.comm import tcp_advice
from localsgd.comm.contract import Communicator
from localsgd.comm.units import seconds_in_words
from localsgd.store import Entries, Value, count

# The most steps that a review looks at. The first step of a job is never timed.
_TIMED_STEPS = 8
# Waiting this long, and longer than a step takes, is no noise.
_CLEAR_S = 1.0
# Reviews are this far apart, or so far that probes take a hundredth of the time, unless in doubt.
_INTERVAL_S, _INTERVAL_IN_PROBES = 30.0, 100
# The first steps are slower than later ones, so a first choice to save traffic is checked soon.
_SECOND_LOOK_STEPS = 32
# By what factor a setting must be off for that check, and for later ones.
_FIRST_MARGIN, _MARGIN = 1.3, 2.0
_LABEL = "the times of the last steps"


class Chooser:
    """Chooses in the first steps, and again if two reviews in a row find the setting unsuitable.

    Attributes:
        next_review: the step after which the workers compare their times.
        has_chosen: whether the first choice was made.
        is_provisional: whether the next review may correct it at once.
        has_doubt: whether the last review found the setting unsuitable.
        advice: how to make the network faster, if this host's kernel limits it.
        probes_s: the time that the last probes took.
        costs: those of the last review; None before it.
        correction: the wait for exact gradients, relative to what a probe predicts. It is below 1
            if they are sent during the backward pass, or over the devices' own link.
    """

    def __init__(self, comm: Communicator, trainee: Trainee, waiting: float) -> None:
        self._comm, self._trainee, self._waiting = comm, trainee, waiting
        self.stopwatch = Stopwatch(comm)
        self.next_review, self.correction, self.probes_s = 2, 1.0, 0.0
        self.has_chosen = self.is_provisional = self.has_doubt = False
        self.costs: Costs | None = None
        self.advice: str | None = None

    def entries(self) -> Entries:
        """The entries of the state; one that was saved with given settings has none."""
        return {
            "next": Value(self, "next_review", count, missing=0),
            "chosen": Value(self, "has_chosen", missing=True),
            "provisional": Value(self, "is_provisional", missing=False),
            "costs": Value(self, "_saved_costs", missing=None),
            "probes": Value(self, "probes_s", missing=0.0),
            "doubt": Value(self, "has_doubt", missing=False),
            "correction": Value(self, "correction", missing=1.0),
        }

    def is_due(self, step: int) -> bool:
        """Whether there is a review after this step."""
        return step >= self.next_review

    def time_next(self, step: int) -> None:
        """Starts the stopwatch after this step, if the next review needs the following one."""
        self.stopwatch.start(is_on=step >= self.next_review - _TIMED_STEPS)

    def review(self, step: int, arenas: Sequence[Arena], current: Setting) -> Setting | None:
        """The setting from now on; None unless this is the first choice or a change. Collective."""
        laps, trainee, values = self._collect(step, arenas)
        costs = self._measured(laps, trainee, values, current) if laps.count else None
        if costs is None:
            self.next_review = step + max(1, laps.count)
            return None
        self.costs, chosen = costs, choose(costs, trainee, self._waiting)
        is_first, may_change = not self.has_chosen, self.has_doubt or self.is_provisional
        margin = _FIRST_MARGIN if self.is_provisional else _MARGIN
        suits = not is_first and still_suits(current, costs, trainee, self._waiting, margin)
        changes = is_first or (may_change and not suits)
        self.has_chosen, self.has_doubt = True, not (suits or changes)
        self.is_provisional = is_first and chosen != Setting()
        interval_s = max(_INTERVAL_S, 0 if self.has_doubt else _INTERVAL_IN_PROBES * self.probes_s)
        pace_s = costs.step_s if changes else laps.step_s + laps.wait_s
        steps = max(_TIMED_STEPS, math.ceil(interval_s / pace_s))
        self.next_review = step + (_SECOND_LOOK_STEPS if self.is_provisional else steps)
        return chosen if changes else None

    def _measured(
        self, laps: Laps, trainee: Trainee, values: int, current: Setting
    ) -> Costs | None:
        """The costs by these steps and, if needed, probes; None if it is too early. Collective."""
        step_s, wait_s = laps.step_s, laps.wait_s
        # Few steps give noisy times, so they and the probe must both show that the link is slow.
        is_early = not self.has_chosen and laps.count < _TIMED_STEPS
        if is_early and laps.count * wait_s < min(_TIMED_STEPS * step_s, max(step_s, _CLEAR_S)):
            return None
        if self.is_provisional and self.costs is not None:
            return replace(self.costs, step_s=step_s)
        is_exact = current == Setting()
        if is_exact and wait_s <= self._waiting * step_s:
            self.probes_s = 0.0
            return Costs(step_s, wait_s)
        begin_s = self._comm.now()
        costs = self._probed(step_s, values, trainee.value_bytes)
        self.probes_s = max(self._comm.collect_ranks(self._comm.now() - begin_s, label=_LABEL))
        if is_early and wait_s > 4 * costs.exact_s:
            return None
        if is_exact:
            self.correction = wait_s / max(1e-9, costs.exact_s)
        exact_s = min(1.0, self.correction) * costs.exact_s
        return replace(costs, exact_s=exact_s, averages=max(1.0, self.correction))

    @property
    def _saved_costs(self) -> list[Any] | None:
        return None if self.costs is None else [*astuple(self.costs)]

    @_saved_costs.setter
    def _saved_costs(self, saved: Sequence[Any] | None) -> None:
        self.costs = None if saved is None else Costs(*saved)

    def report(self, step: int, setting: Setting) -> str:
        """The reason for the setting that the last review has chosen."""
        assert self.costs is not None
        wait_s = self.costs.averages * self.costs.exact_s
        step_takes, waits = map(seconds_in_words, (self.costs.step_s, wait_s))
        return (
            f"a step takes {step_takes}, and would wait {waits} for exact gradients, so from step "
            f"{step + 1} on workers use {setting.in_words}."
        )

    def _collect(self, step: int, arenas: Sequence[Arena]) -> tuple[Laps, Trainee, int]:
        """The last steps that all ranks have timed, the model's shape, and its size. Collective."""
        sizes = [it.stop - it.start for arena in arenas for it in arena.layout.parts.values()]
        nbytes = sum(arena.layout.count * arena.dtype.itemsize for arena in arenas)
        own = self.stopwatch.laps
        own = self.stopwatch.laps = {it: own[it] for it in own if 0 <= step - it < _TIMED_STEPS}
        shape = [nbytes, sum(sizes), max(sizes, default=0)]
        found = self._comm.collect_ranks([shape, [*own.items()]], label=_LABEL)
        laps = Laps.of([dict(timed) for _, timed in found])
        nbytes, values, largest = (max(1, it) for it in max(shape for shape, _ in found))
        trainee = replace(self._trainee, value_bytes=nbytes / values, largest=largest / values)
        return laps, trainee, values

    def _probed(self, step_s: float, values: int, value_bytes: float) -> Costs:
        """Measures the link. Collective."""
        latency_s, exact_s = probe(self._comm, math.ceil(values * value_bytes / 4), None)
        if len(self._comm.topology.hosts) == 1:
            return Costs(step_s, exact_s, None, latency_s)
        topology = self._comm.topology
        hosts, near = len(topology.hosts), len(topology.neighbours(self._comm.rank))
        # A host sends all but its own share of the values twice.
        sent_bits = 16 * values * value_bytes * (1 - 1 / hosts)
        rate = sent_bits / max(1e-9, exact_s)
        # A small average takes one trip.
        if not self._comm.simulated:
            self.advice = tcp_advice(2 * latency_s, rate, peers=(hosts - 1) * near)
        latency_s, compressed_s = probe(self._comm, values, CODECS[2])
        return Costs(step_s, exact_s, compressed_s, latency_s)
