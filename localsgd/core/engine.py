"""``Engine``: the parts that every averager has."""

from __future__ import annotations

from localsgd.core.counting import Counting
from localsgd.core.options.kept_arrays import KeptArrays
from localsgd.core.parameters import TrainedParameters
from localsgd.core.rounds import Rounds
from localsgd.core.state import State


class Engine:
    """The parts of an averager; each uses only those before it.

    Attributes:
        counting: steps, schedule and samples.
        rounds: runs a round, and tells observers.
        arrays: anchor, outer momentum and other arrays for the parameters.
        trained: the parameters to which these belong.
        state: saves and restores all of them.
    """

    def __init__(self, counting: Counting, rounds: Rounds, arrays: KeptArrays) -> None:
        self.counting, self.rounds, self.arrays = counting, rounds, arrays
        self.trained = TrainedParameters(counting, arrays)
        self.state = State(counting, arrays, self.trained)
