"""``DynamicAverager``: averages only when a worker's parameters have changed enough.

Source: Kamp et al., Efficient decentralized deep learning by dynamic model averaging (arXiv
1807.03210), the protocol with a fixed threshold and full synchronization.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Unpack

import numpy as np

from localsgd.arrays import Arena
from localsgd.checks import agreed_among, checked_number
from localsgd.comm.communicator import Array
from localsgd.comm.dtypes import work_dtype
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.averager import ModelAverager, OfRule
from localsgd.core.options.anchored import Anchored
from localsgd.core.rounds import Due
from localsgd.core.rule import Setup
from localsgd.core.schedules import Schedule
from localsgd.core.wiring import Options
from localsgd.store import Keep


class DynamicAverager(ModelAverager):
    """At steps given by ``schedule``, workers check how far they are from the last round.

    All workers average if for one of them

        ‖params - reference‖² > threshold

    in the Euclidean norm over all parameters, where the reference is the result of the last round.
    A check sends a few bytes. Every worker keeps one more copy of the parameters.

    Attributes:
        threshold: for the squared norm.
        looks: the number of checks since this averager was made.
    """

    threshold = OfRule[float]()
    looks = OfRule[int]()

    def __init__(
        self,
        schedule: Schedule,
        threshold: float,
        comm: CommLike | None = None,
        **options: Unpack[Options],
    ) -> None:
        """Collective, with options and errors as in ``ModelAverager``.

        Args:
            schedule: when to check.
            threshold: for the squared norm, at least 0; 0 averages after any change.
        """
        comm = self._workers_of(comm)
        checked = agreed_among(
            comm,
            "thresholds",
            lambda: checked_number("threshold", threshold),
            lambda made: [repr(made)],
        )
        super().__init__(schedule, comm, rule=partial(WhenFar, threshold=checked), **options)


class WhenFar(Anchored):
    """The mean, if a worker is beyond the threshold, or has NaN or infinity."""

    def __init__(self, setup: Setup, threshold: float) -> None:
        super().__init__(setup)
        self.threshold = threshold
        self.looks = 0
        self.state.declare_numbers(self, "threshold")
        keeps = {"reference": Keep("values", wide=False)}
        self.state.declare("references", self.arrays.keep(keeps.copy))

    def needs_round(self, arenas: Sequence[Arena], due: Due) -> bool:
        comm = due.group
        references = self.arrays.own
        references.require_begun()
        moved = sum(
            _squared(arena.read(), kept["reference"])
            for arena, kept in zip(arenas, references.arrays, strict=True)
        )
        moved, before = sum(comm.within(moved)), comm.traffic
        # Comparisons with NaN are false, so this counts as too far.
        beyond = comm.collect(not moved <= self.threshold, label=due.label("distance check"))
        self.rounds.traffic += comm.traffic - before
        self.looks += 1
        return any(beyond)

    def follow_round(self, arenas: Sequence[Arena], due: Due) -> None:
        self.arrays.own.set("reference", arenas)


def _squared(values: Array, reference: Array) -> float:
    """The squared norm of a difference, in float64, computed block by block."""
    wide, total = work_dtype(values.dtype), 0.0
    for start in range(0, values.size, 65_536):
        place = slice(start, start + 65_536)
        moved = values[place].astype(wide) - reference[place]
        total += float(np.square(moved, dtype=np.float64).sum())
    return total
