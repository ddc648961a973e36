"""What a run with ``period="auto"`` chooses: its period, its outer step, and the inner numbers.

The last two are the numbers from which the rule of ``AutoSGD`` starts, for the workers that take
part. A merge records its momentum, so a run can be read without the rule.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from itertools import zip_longest
from statistics import median_low
from typing import Any, cast

from localsgd.comm.communicator import Array
from localsgd.sites.ledger import Ledger
from localsgd.sites.records import Settings
from localsgd.tuning.forecast import PERIOD_IN_DELAYS
from localsgd.tuning.hyperparameters import SHORTEST_PERIOD, Inner, with_best_numbers
from localsgd.tuning.inner_optimizer import Damping
from localsgd.tuning.moments import SecondMoments
from localsgd.tuning.setting import Setting

# The part of a delay that no transfer shows: polls, and switches between threads.
_OVERHEAD_S = 0.025
# The log is never deleted, so rounds are only shorter than this if the run has few of them.
_SHORT_ROUND_S, _MANY_ROUNDS = 5.0, 1000
# One slow link must not leave a run with fewer rounds.
_FEWEST_ROUNDS = 16


def outer_name(kind: Inner) -> str:
    """The ``outer`` in the settings of a run."""
    return f"auto({kind})"


@cache
def _setting(kind: Inner, workers: int) -> Setting:
    plain = Setting(SHORTEST_PERIOD)
    return with_best_numbers(plain, kind, workers) if workers > 1 else plain


def momentum_of(settings: Settings, ledger: Ledger) -> float | None:
    """The momentum of the next outer step; None if the run has a fixed outer optimizer."""
    if settings.period:
        return None
    kind = cast(Inner, settings.outer.removeprefix("auto(").removesuffix(")"))
    return float(_setting(kind, ledger.workers).momentum_in(ledger.outer_steps + 1))


class InnerNumbers:
    """Changes rate, betas and weight decay of a site's optimizer during its steps.

    Attributes:
        workers: as in ``Ledger``.
        inherited: the optimizer's moments, and what ``Moments.load`` gave for them. It is added
            after the next step, since optimizers create their state in their first.
    """

    inherited: tuple[SecondMoments, Array] | None = None

    def __init__(self, kind: Inner) -> None:
        self.kind, self.workers, self.damping = kind, 1, Damping()

    def follow(self, workers: int, peaks: list[float] | None) -> None:
        """Takes these numbers of the ledger."""
        pairs = zip_longest(self.damping.peaks, peaks or [], fillvalue=0.0)
        self.workers, self.damping.peaks = workers, [*map(max, pairs)]

    @contextmanager
    def applied(self, optim: Any) -> Iterator[None]:
        """A block for one step."""
        inherited, self.inherited = self.inherited, None
        # A state that the program has loaded is better than a summary.
        if inherited is not None and inherited[0].exist:
            inherited = None
        with self.damping.applied(optim, _setting(self.kind, self.workers)):
            yield
        if inherited is not None:
            moments, values = inherited
            moments.continue_from(values[1:], float(values[0]))


class Period:
    """Chooses the steps of one site in a round, so that rounds suit the links of all sites.

    Attributes:
        works_s: how long it took to make the last merges.
    """

    def __init__(self) -> None:
        self.steps, self.works_s = SHORTEST_PERIOD, deque[float](maxlen=3)

    def follow(self, ledger: Ledger, step_s: float) -> bool:
        """Chooses again; returns whether the period has changed."""
        if not (step_s and ledger.active):
            return False
        links = [it.link for it in ledger.active]
        work_s = median_low(self.works_s or [0.0]) + _OVERHEAD_S
        needs = [
            PERIOD_IN_DELAYS * (link.both_s + work_s) / step_s
            for link in (*links, ledger.joining or links[0])
        ]
        run_steps = ledger.total / sum(it.job.unit for it in ledger.active)
        for_links = min(max(needs), max(min(needs), run_steps / _FEWEST_ROUNDS))
        for_log = min(_SHORT_ROUND_S / step_s, run_steps / _MANY_ROUNDS)
        wanted = math.ceil(max(SHORTEST_PERIOD, for_links, for_log))
        if 0.8 < wanted / self.steps < 1.25:
            return False
        self.steps = wanted
        return True
