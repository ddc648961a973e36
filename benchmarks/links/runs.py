"""The file of raw results. Asking for a run that it lacks starts that training."""

from __future__ import annotations

import json
import math
import re
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from benchmarks.links import sides
from benchmarks.links.sides import Side, Training
from benchmarks.links.task import FOLDER, TASKS, Task, prepare, shapes
from benchmarks.readme import processor
from benchmarks.two_hosts import WRAP, Link, launch

PUBLISHED = Path(__file__).with_name("results.jsonl")
# All sides keep freed memory, as torch does on a GPU. Page faults would take a third of a step.
_MALLOC = ":".join(
    f"glibc.malloc.{option}" for option in ("mmap_max=0", f"trim_threshold={1 << 34}", "hugetlb=1")
)
_TURNS = 6


class Run(NamedTuple):
    """What a training has measured. One that serves for tuning has only its loss.

    Attributes:
        loss: that of the model that the first host would save, on held-out samples.
        seconds, step_s: the wall-clock time of the whole training, and of its median step.
        pass_s: by host, the mean processor time of a forward and backward pass.
        over_bare: by host, that time relative to the passes of a bare copy, if it had one.
        choice: the last setting of ``wrap``, in words.
    """

    loss: float = 0
    seconds: float = 0
    step_s: float = 0
    pass_s: Sequence[float] = ()
    over_bare: Sequence[float] = ()
    rate_mbit: float = 0
    choice: str = ""
    processor: str = ""

    @property
    def passes(self) -> float:
        """Its whole time, in passes of the slower host, since that one sets the pace."""
        return self.seconds / max(self.pass_s)


def _is_usable(training: Training, run: Run) -> bool:
    """A time without passes cannot be compared, but the short runs still define the links."""
    defines_links = (
        training.side.method == sides.ONE_MACHINE and training.steps == sides.TIMED_STEPS
    )
    return bool(run.pass_s) or not run.seconds or defines_links


def link_with_ratio(task: Task, ratio: int, step_s: float) -> Link:
    """The link that carries the task's parameters in ``ratio`` steps of this length."""
    model_bytes = 4 * sum(shape.numel() for shape in shapes(task))
    bytes_per_s = model_bytes / (ratio * step_s)
    # A larger burst would carry a compressed message at once after each pause.
    burst_bytes = max(4096, round(bytes_per_s / 1000))
    return Link(round(8e-6 * bytes_per_s, 1), burst_bytes=burst_bytes)


class Results:
    """Each line of the file has a training and its run."""

    def __init__(self, path: Path, *, limit_s: float = math.inf) -> None:
        """After ``limit_s``, asking for a run that the file lacks exits the program."""
        self._path = path
        self._deadline = time.monotonic() + limit_s
        lines = path.read_text().splitlines() if path.exists() else []
        pairs = [(Training.from_json(each), Run(**run)) for each, run in map(json.loads, lines)]
        self.stored = {training: run for training, run in pairs if _is_usable(training, run)}

    def runs(self, trainings: Sequence[Training]) -> list[Run]:
        """The trainings must have the same task, method and link."""
        if missing := [each for each in dict.fromkeys(trainings) if each not in self.stored]:
            if time.monotonic() >= self._deadline:
                sys.exit(f"the time is up: repeat the command to continue from {self._path}")
            for training, run in zip(missing, self.measure(missing), strict=True):
                self._store(training, run)
        return [self.stored[training] for training in trainings]

    def measure(self, trainings: Sequence[Training]) -> list[Run]:
        """As ``runs``, without reading or storing them."""
        first = trainings[0]
        is_timed = first.seed != sides.TUNING_SEED or first.ratio > 0
        if is_timed:
            self._require_same_processor(first.task)
        prepare()
        link = self._link(first) if first.ratio else None
        name = re.sub(r"\W+", "-", " ".join(map(str, [first.side.method, *first])))
        result = FOLDER / f"runs/{name}.json"
        result.unlink(missing_ok=True)
        command = ["env", f"GLIBC_TUNABLES={_MALLOC}"]
        if first.side.method in sides.OURS:
            command += WRAP
        if first.side.method == sides.LOCAL_STEPS:
            command.append("--local-steps")
        if first.side.bits:
            command += ["--settings", f"{{0: dict(bits={first.side.bits})}}"]
        command += [sys.executable, "-m", "benchmarks.links.train", str(result)]
        command.append(json.dumps([training.to_json() for training in trainings]))
        runs, log = launch(command, link, result)
        if not is_timed:
            return [Run(run["loss"]) for run in runs]
        choice = "".join(re.findall(r"in the end with (.*?)\. ", log))
        rate_mbit = link.rate_mbit if link else 0
        return [
            Run(**run, rate_mbit=rate_mbit, choice=choice, processor=processor()) for run in runs
        ]

    def step_times(self, task: Task) -> dict[int, float]:
        """The seconds of a step of one machine, for batches that take turns.

        The fastest turn counts, since a slow phase of the machine could choose the wrong batch.
        """
        trainings = [
            Training(
                task.name, Side(sides.ONE_MACHINE, task.first_lr, batch), sides.TIMED_STEPS, seed
            )
            for seed in range(1, _TURNS + 1)
            for batch in task.single_batches
        ]
        runs = self.runs(trainings)
        count = len(task.single_batches)
        return {
            batch: min(run.step_s for run in runs[index::count])
            for index, batch in enumerate(task.single_batches)
        }

    def bare_s(self, task: Task) -> float:
        """A step of one of the two hosts, without communication."""
        return self.step_times(task)[task.batch // 2]

    def relative_pass(self, task: Task, batch: int) -> float:
        """A pass with this batch, in passes of one of the two hosts."""
        half = task.batch // 2
        if batch == half:
            return 1.0
        side = Side(sides.ONE_MACHINE, task.first_lr, batch)
        # Two of them keep both cores busy, as in the race.
        trainings = [
            Training(task.name, side, sides.TIMED_STEPS, seed, has_bare_copy=True)
            for seed in sides.SEEDS[:2]
        ]
        return fmean(run.over_bare[0] for run in self.runs(trainings))

    def _current_step_s(self, task: Task) -> float:
        """As ``bare_s``, but now, and with both cores busy."""
        side = Side(sides.ONE_MACHINE, task.first_lr, task.batch // 2)
        trainings = [Training(task.name, side, sides.TIMED_STEPS, seed) for seed in sides.SEEDS[:2]]
        return fmean(run.step_s for run in self.measure(trainings))

    def _link(self, training: Training) -> Link:
        # With a fixed rate, waiting would count less on a slowed machine.
        task = TASKS[training.task]
        return link_with_ratio(task, training.ratio, self._current_step_s(task))

    def _require_same_processor(self, task: str) -> None:
        used = {run.processor for training, run in self.stored.items() if training.task == task}
        if others := used - {"", processor()}:
            sys.exit(
                f"{self._path} has times from {others.pop()}, and this machine has {processor()}: "
                "delete the lines that name a processor, or pass another file as --results"
            )

    def _store(self, training: Training, run: Run) -> None:
        self.stored[training] = run
        fields = {name: value for name, value in run._asdict().items() if value}
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("a") as file:
            print(json.dumps([training.to_json(), fields], separators=(",", ":")), file=file)
