"""``Reasons``: tells the user what is tried and chosen, and what slows the job."""

from __future__ import annotations

import logging
from statistics import median_low

from localsgd.comm.communicator import Communicator
from localsgd.comm.support.log import log
from localsgd.comm.support.units import seconds_in_words
from localsgd.tuning.choice import EXACT, Table
from localsgd.tuning.efficiency import efficiency
from localsgd.tuning.forecast import Costs, Trainee
from localsgd.tuning.hyperparameters import caution, has_stable_period
from localsgd.tuning.inner_optimizer import changes_in_words
from localsgd.tuning.setting import Setting
from localsgd.tuning.timing import LASTING_S, Timing

# A worker is named if its steps take this many times as long as the others'.
_SLOW = 1.3
# Local steps are suggested if they promise this many times the speed.
_WORTH_A_SUGGESTION = 1.3


def explanation(
    step: int, chosen: Setting, line: str, table: Table, costs: Costs | None, trainee: Trainee
) -> list[str]:
    """The choice, in words that scripts look for; and then the trials and the changes, if any."""
    if EXACT in table:
        wait_s = table[EXACT].wait_s
    else:
        wait_s = costs.gradients_s(None, trainee.value_bytes) if costs else 0.0
    bare_s = costs.step_s if costs else 0.0
    if table:
        bare_s = table.get(chosen, [*table.values()][-1]).bare_s
    choice = (
        f"a step takes {seconds_in_words(bare_s)}, and would wait {seconds_in_words(wait_s)} for "
        f"uncompressed gradients, so from step {step + 1} on workers use {chosen.in_words}. "
        f"To repeat this run:\n  {line}"
    )
    if {*table, chosen} == {EXACT}:
        return [choice]
    lines = [
        f"With {setting.in_words}, a step took {seconds_in_words(timing.pace_s)}, for an "
        f"assumed {efficiency(setting, trainee.workers):.0%} of DDP's progress."
        for setting, timing in table.items()
        if timing.has_rounds or not setting.period
    ]
    notes = changes_in_words(chosen)
    if chosen.period:
        notes += "Local steps assume similar data on all hosts, so shuffle yours across them. "
    if trainee.untested and not trainee.synchronous:
        notes += f"Local steps are untested with {trainee.untested}. "
    if not (trainee.synchronous or has_stable_period(trainee.momentum)):
        notes += f"With a momentum of {trainee.momentum:g}, local steps could diverge. "
    details = "\n  ".join([*lines, notes]).rstrip()
    return [choice, details] if details else [choice]


def suggestion(gain: float) -> list[str]:
    """A message for a synchronous job that local steps would make this many times as fast."""
    if gain < _WORTH_A_SUGGESTION:
        return []
    return [
        f"with local steps, this job would probably reach its loss {gain:.1f} times as fast. If "
        "your program can bear different weights on each host, allow them with synchronous=False"
    ]


class Reasons:
    """Only the first rank logs them."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._warned: set[str] = set()
        self._chosen_line = ""
        self._draft: tuple[str, list[str]] = "", []
        self._slow_s: dict[int, float] = {}

    def trial(self, step: int, setting: Setting, line: str) -> None:
        """It has the line, too, since the job may be killed before the choice."""
        self._log(f"trying {setting.in_words} from step {step + 1} on: {line}")

    def draft(self, line: str, messages: list[str]) -> None:
        """Keeps the messages for ``conclude``."""
        self._draft = line, messages

    def conclude(self) -> None:
        """Logs the last draft, when the choice has settled or the job ends; once for each line."""
        line, messages = self._draft
        if line != self._chosen_line:
            self._chosen_line = line
            for message in messages:
                self._log(message)

    def caution(self, setting: Setting, trainee: Trainee) -> None:
        self.warn_once("caution", caution(setting, trainee.workers))

    def slow_worker(self, timing: Timing, seconds: float) -> None:
        """Names one that stays slower; ``seconds`` have passed since the last call."""
        slowest_s = max(timing.of_ranks)
        usual_s = median_low(timing.of_ranks)
        rank = timing.of_ranks.index(slowest_s)
        is_slow = timing.is_complete and slowest_s >= _SLOW * usual_s > 0
        self._slow_s = {rank: self._slow_s.get(rank, 0.0) + seconds} if is_slow else {}
        if is_slow and self._slow_s[rank] * (slowest_s / usual_s - 1) >= LASTING_S:
            self.warn_once(
                "slow worker",
                f"a step takes {seconds_in_words(slowest_s)} on rank {rank} and "
                f"{seconds_in_words(usual_s)} on others, which wait for it. To give it smaller "
                "batches, take them from ShardSampler(…, by_speed=True), or for a Trainer of "
                "transformers call attach(trainer, AutoSGD, by_speed=True) without localsgd wrap",
            )

    def warn_once(self, topic: str, message: str | None) -> None:
        if message is not None and topic not in self._warned:
            self._warned.add(topic)
            self._log(message, logging.WARNING)

    def debug(self, message: str) -> None:
        self._log(message, logging.DEBUG)

    def _log(self, message: str, level: int = logging.INFO) -> None:
        if self._comm.rank == self._comm.part == 0:
            log.log(level, message)
