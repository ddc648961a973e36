"""Jobs and their runs. Asking for a run starts it, unless its result was saved before."""

from __future__ import annotations

import json
import math
import re
import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from benchmarks.links import sides
from benchmarks.links.sides import Side, Training
from benchmarks.links.task import FOLDER, WHOLE, Task, new_model
from benchmarks.two_hosts import WRAP, Link, launch, source_digest

_BARE_STEPS = 64
# All sides keep freed memory, as torch does on a GPU. Page faults would take a third of a step.
_MALLOC = ":".join(
    f"glibc.malloc.{option}" for option in ("mmap_max=0", f"trim_threshold={1 << 34}", "hugetlb=1")
)


class Job(NamedTuple):
    """A task on its hosts.

    Attributes:
        ratio: the bare steps in which the link carries the parameters; 0 does not slow it.
    """

    task: Task
    ratio: int = 0
    hosts: int = 2

    def __str__(self) -> str:
        words = [str(self.ratio)]
        if self.task != WHOLE:
            words.append(self.task.name)
        if self.hosts != 2:
            words.append(f"{self.hosts} hosts")
        return ", ".join(words)

    @property
    def unslowed(self) -> Job:
        return self._replace(ratio=0)

    @property
    def link(self) -> Link | None:
        if not self.ratio:
            return None
        bytes_per_s = _model_bytes(self.task) / (self.ratio * self.bare_s())
        # A larger burst would carry a compressed message at once after each pause.
        burst_bytes = max(4096, round(bytes_per_s / 1000))
        return Link(round(8e-6 * bytes_per_s), burst_bytes=burst_bytes)

    def bare_s(self, during: Run | None = None) -> float:
        """A step without communication; at the speed that the machine had during a run."""
        training = Training(Side(sides.ALONE), _BARE_STEPS + 8, self.task.first_rate)
        (bare,) = self.unslowed.runs([training])
        if during is None:
            return bare.pace_s(_BARE_STEPS)
        # These are the steps whose forward passes were timed.
        return fmean(bare.seconds[1:]) * during.forward_s / bare.forward_s

    def runs(self, trainings: Sequence[Training]) -> list[Run]:
        """Peers take turns in one launch; ``wrap`` needs one for each training."""
        missing = [each for each in dict.fromkeys(trainings) if not self._path(each).exists()]
        ours = [each for each in missing if each.side.method == sides.WRAP]
        if peers := [each for each in missing if each not in ours]:
            self._launch((), peers)
        for training in ours:
            self._launch(WRAP, [training])
        return [Run(**json.loads(self._path(each).read_text())) for each in trainings]

    def _launch(self, prefix: Sequence[str], trainings: Sequence[Training]) -> None:
        result = self._path(trainings[0]).with_suffix(".running")
        result.unlink(missing_ok=True)
        command = ["env", f"GLIBC_TUNABLES={_MALLOC}", *prefix, sys.executable]
        command += [
            "-m",
            "benchmarks.links.train",
            str(result),
            self.task.name,
            json.dumps(trainings),
        ]
        runs, log = launch(command, self.link, result, hosts=self.hosts)
        for training, run in zip(trainings, runs, strict=True):
            self._path(training).write_text(json.dumps({**run, "log": log}))
        result.unlink()

    def _path(self, training: Training) -> Path:
        side, *numbers = training
        name = re.sub(r"\W+", "-", f"{self} {side.method} {side} {numbers}").strip("-")
        return FOLDER / (source_digest() if side.method == sides.WRAP else "peers") / f"{name}.json"


class Run(NamedTuple):
    """What a training has measured.

    Attributes:
        forward_s: the processor time of a forward pass, which shows how fast the machine was.
        seconds, losses: those of each step, and pairs of a step and its held-out loss.
    """

    forward_s: float
    seconds: Sequence[float]
    losses: Sequence[tuple[int, float]]
    log: str

    def steps_to(self, target: float) -> tuple[float, bool]:
        """Interpolates between the last loss above the target and the next; False without one."""
        above = [pair for pair in self.losses if pair[1] > target]
        later = [pair for pair in self.losses if not above or pair[0] > above[-1][0]]
        if not above or not later:
            return (later[0][0], True) if later else (above[-1][0], False)
        (step, loss), (next_step, next_loss) = above[-1], later[0]
        return step + (next_step - step) * (loss - target) / (loss - next_loss), True

    def time_s(self, steps: float, usual_steps: int = 1) -> float:
        """That of so many steps; those that it has not taken last as its last ones do."""
        whole = min(math.floor(steps), len(self.seconds))
        return sum(self.seconds[:whole]) + (steps - whole) * self.pace_s(usual_steps)

    def pace_s(self, usual_steps: int) -> float:
        return fmean(self.seconds[-usual_steps:])

    @property
    def choice(self) -> str:
        """The last setting of ``wrap``, in words."""
        match = re.search(r"in the end with (.*?)\. ", self.log)
        return match[1] if match else ""


@cache
def _model_bytes(task: Task) -> int:
    return sum(param.nbytes for param in new_model(task).parameters())
