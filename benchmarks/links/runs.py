"""Finds the time to DDP's loss. Asking for a run starts it, unless its result was saved before.

Times are counted in bare steps of the same minute, since the speed of a machine drifts.
"""

from __future__ import annotations

import json
import math
import re
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from benchmarks.links import sides, task
from benchmarks.links.sides import Side
from benchmarks.two_hosts import WRAP, Link, launch

# Until DDP has its final buckets, and PowerSGD has begun.
_FIRST_STEPS = 3


class Row(NamedTuple):
    """A job and its link.

    Attributes:
        ratio: the bare steps in which the link carries the parameters; 0 does not slow it.
        passes: per step.
    """

    ratio: int = 0
    ping_ms: int = 0
    hosts: int = 2
    passes: int = 1

    def __str__(self) -> str:
        words = [str(self.ratio)]
        if self.ping_ms:
            words.append(f"ping {self.ping_ms} ms")
        if self.hosts != 2:
            words.append(f"{self.hosts} hosts")
        if self.passes > 1:
            words.append(f"{self.passes} passes per step")
        return ", ".join(words)

    @property
    def unslowed(self) -> Row:
        return self._replace(ratio=0, ping_ms=0)

    @property
    def link(self) -> Link | None:
        if not self.ratio:
            return None
        bytes_per_s = _model_bytes() / (self.ratio * reference(self).bare_s)
        # A larger burst would carry a compressed message at once after each pause.
        burst_bytes = max(4096, round(bytes_per_s / 1000))
        return Link(round(8e-6 * bytes_per_s), self.ping_ms, burst_bytes)


class Time(NamedTuple):
    """Bare steps until a side has the loss; a lower bound if it has given up before."""

    bare_steps: float
    is_reached: bool
    variant: str


class Run(NamedTuple):
    """The seconds of a bare step and of each step, held-out losses by step, and the messages."""

    bare_s: float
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

    def bare_steps(self, steps: float, usual_steps: int = 1) -> float:
        """The time of so many steps; those that it has not taken last as its last ones do."""
        whole = min(math.floor(steps), len(self.seconds))
        taken = sum(self.seconds[:whole]) / self.bare_s
        return taken + (steps - whole) * self.pace(usual_steps)

    def pace(self, usual_steps: int) -> float:
        return fmean(self.seconds[-usual_steps:]) / self.bare_s

    @property
    def choice(self) -> str:
        """The last setting of ``wrap``, in words."""
        found = re.search(r"in the end with (.*?)\. ", self.log)
        return found[1] if found else ""


@cache
def _model_bytes() -> int:
    return sum(param.nbytes for param in task.new_model().parameters())


def runs(row: Row, steps: Mapping[Side, int], kind: str, *options: object) -> dict[Side, Run]:
    """Peers take turns in one job; each side of ``wrap`` needs its own."""
    paths = {side: _path(row, kind, side) for side in steps}
    missing = [side for side in steps if not paths[side].exists()]
    peers = [side for side in missing if side.method != sides.WRAP]
    for job in filter(None, [peers, *([side] for side in missing if side not in peers)]):
        prefix = [*WRAP] if job[0].method == sides.WRAP else []
        prefix += ["--settings", job[0].settings] if job[0].settings else []
        result = _path(row, f"job for {kind}", job[0])
        command = [*prefix, sys.executable, "-m", "benchmarks.links.train", str(result)]
        command += [json.dumps([(side, steps[side]) for side in job]), "--passes", str(row.passes)]
        found, log = launch([*command, *map(str, options)], row.link, result, hosts=row.hosts)
        for side, run in zip(job, found, strict=True):
            paths[side].write_text(json.dumps({**run, "log": log}))
        result.unlink()
    return {side: Run(**json.loads(path.read_text())) for side, path in paths.items()}


def _path(row: Row, kind: str, side: Side) -> Path:
    name = f"{row} {kind} {side.method} {side}"
    return task.FOLDER / (re.sub(r"[^\w.]+", "-", name).replace(".", "_")[:200] + ".json")


def target() -> float:
    """DDP's last held-out loss."""
    (run,) = runs(Row(), {Side(sides.DDP): task.STEPS}, "target", "--target", math.inf).values()
    return run.losses[-1][1]


def reference(row: Row) -> Run:
    """DDP without a slow link. Many short runs, so that bare steps lie between its steps."""
    ddp = Side(sides.DDP)
    # DDP ignores the size, which only tells these runs apart.
    turns = runs(row.unslowed, {ddp._replace(size=turn): 35 for turn in range(4)}, "reference")
    bare_s = fmean(run.bare_s for run in turns.values())
    seconds = [each for run in turns.values() for each in run.seconds[_FIRST_STEPS:]]
    return Run(bare_s, seconds, (), "")


def reference_time(row: Row) -> float:
    run = reference(row)
    return task.STEPS * run.pace(len(run.seconds))


def whole_run(row: Row, side: Side) -> Time:
    """Trains on the row's link until the side has the loss."""
    run = runs(row, {side: task.STEPS}, "whole", "--target", target())[side]
    steps, is_reached = run.steps_to(target())
    return Time(run.bare_steps(steps), is_reached, run.choice)


def alone(row: Row) -> Time:
    """The better of a host's part of the batch, and of the whole batch with DDP's steps."""
    side = Side(sides.ALONE)
    rows = task.BATCH // row.hosts
    # Each of these steps is a bare step.
    options = "--target", target(), "--rows", rows
    with_part = runs(Row(hosts=1), {side: task.STEPS}, f"{rows} rows", *options)[side]
    machine = row.unslowed._replace(hosts=1)
    with_all = runs(machine, {side: 32}, f"against {rows} rows", "--bare-rows", rows)[side]
    return min(
        Time(*with_part.steps_to(target()), f"{rows} rows"),
        Time(task.STEPS * with_all.pace(24), True, f"{task.BATCH} rows"),
    )


def best_times(row: Row, methods: Mapping[str, Sequence[Side]]) -> dict[str, Time]:
    """For sides whose losses do not depend on the link, which is only used for a few steps."""
    variants = [side for each in methods.values() for side in each]
    timed = runs(row, {side.timed_as: sum(_timing(row, side)) for side in variants}, "timed")
    paces = {side: timed[side.timed_as].pace(_timing(row, side)[1]) for side in variants}
    # A side gives up after twice DDP's steps, so much slower ones cannot win.
    hopeful = {
        name: [side for side in each if paces[side] <= 2 * min(map(paces.__getitem__, each))]
        for name, each in methods.items()
    }
    steps = _steps_to_target(row, [side for each in hopeful.values() for side in each])

    def time_of(side: Side) -> Time:
        count, is_reached = steps[side]
        exact_steps = side.start - side.timed_as.start
        others = timed[side.timed_as].bare_steps(count - exact_steps, _timing(row, side)[1])
        return Time(others + exact_steps * paces[Side(sides.DDP)], is_reached, str(side))

    return {name: min(map(time_of, each)) for name, each in hopeful.items()}


def _timing(row: Row, side: Side) -> tuple[int, int]:
    """The first steps, and the usual ones that follow them."""
    if side.period > 1:
        return side.period if side.period < 64 else 0, max(32, side.period)
    fewest = 2 if side.method in (sides.DDP, sides.BFLOAT16) else 8
    return _FIRST_STEPS, max(fewest, 128 // max(4, row.ratio))


def _steps_to_target(row: Row, variants: Sequence[Side]) -> dict[Side, tuple[float, bool]]:
    steps: dict[Side, tuple[float, bool]] = {Side(sides.DDP): (task.STEPS, True)}
    # These hardly depend on how the batch is divided.
    linear = [side for side in variants if side.method in (sides.BFLOAT16, sides.POWER_SGD)]
    others = [side for side in variants if side not in linear and side not in steps]
    for job, each in ((Row(), linear), (Row(hosts=row.hosts), others)):
        trained = runs(job, dict.fromkeys(each, task.STEPS), "loss", "--target", target())
        steps |= {side: run.steps_to(target()) for side, run in trained.items()}
    return steps


def choices(row: Row, count: int) -> list[str]:
    """What ``wrap`` has chosen after 96 steps, in separate jobs."""
    side = Side(sides.WRAP)
    return [runs(row, {side: 96}, f"choice {turn}")[side].choice for turn in range(count)]
