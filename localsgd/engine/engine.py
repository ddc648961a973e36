"""``Engine``: the parts that every averager has."""

from __future__ import annotations

from localsgd.engine.counting import Counting
from localsgd.engine.kept_arrays import KeptArrays
from localsgd.engine.rounds import Rounds
from localsgd.engine.state import State
from localsgd.engine.trained import TrainedParameters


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
