"""Goals for times, which tests cannot demand of a busy machine: make bench-ratios [ALSO=PART…]

It runs programs of the tests, and exits with 1 if a goal is missed. The parts are:

    devices    whether wrap tells a simulated device's computing from its waiting; needs g++
    far_apart  whether an asynchronous step waits for a slow link; needs root
    tools      the times that the last `make test-tools` has left in out/tools
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.report import Goal

# For each run of `make test-tools`: what it records, and the least that is wanted.
_TOOLS = {
    **dict.fromkeys(["llamafactory", "trl", "swift"], ("speedup", 3)),
    **dict.fromkeys(["fsdp2", "zero3"], ("speedup", 5)),
    **dict.fromkeys(["preempted-trainer", "preempted-lightning"], ("computing", 0.9)),
}
_UNITS = {"speedup": "times as fast as without wrap", "computing": "of the time in computing"}


def devices(folder: Path) -> Iterator[Goal]:
    jobs = import_module("support.wrapped_jobs")
    local_steps = jobs.fixed(period=8, bits=2)
    # Only in the last two does the device wait for a link.
    for program, variables, percent, at_least in (
        ("long_kernels", local_steps, 40, False),
        ("slow_means", jobs.SYNCHRONOUS, 50, True),
        ("slow_collective", local_steps, 50, True),
    ):
        job = jobs.Job(["like_a_gpu.py", program], folder, variables, "1+1")
        jobs.run_forked([job], wrapped=True)
        if any(job.codes):
            sys.exit(job.said)
        waited = float(re.findall(r"waited for (\d+)%", job.said)[0])
        yield Goal(program, "simulated device", waited, percent, at_least, "% reported as waiting")


def far_apart(folder: Path) -> Iterator[Goal]:
    test = import_module("integration.test_far_apart")
    for ranks in ([1, 1], [2, 1]):
        times = [steps_s for _, steps_s, _ in test.train(folder, ranks)]
        # A step that waits does so in every period, whereas a busy machine delays some at random.
        slowest_s = max(min(steps_s[phase::40]) for steps_s in times for phase in range(40))
        hosts = "+".join(map(str, ranks))
        yield Goal("slowest step", hosts, slowest_s / test.DELAY_S, 1, False, "delays of the link")


def tools(folder: Path) -> Iterator[Goal]:
    for name, (key, least) in _TOOLS.items():
        path = Path(__file__).parents[1] / "out/tools" / name / "times.json"
        measured = json.loads(path.read_text())[key] if path.exists() else None
        reason = "run make test-tools first"
        yield Goal(name, "two virtual hosts", measured, least, True, _UNITS[key], reason)


def main(names: list[str]) -> int:
    parts = {part.__name__: part for part in (devices, far_apart, tools)}
    if not parts.keys() >= set(names):
        sys.exit(__doc__)
    has_missed = False
    for name in names or parts:
        with TemporaryDirectory() as folder:
            for goal in parts[name](Path(folder)):
                print(goal, flush=True)
                has_missed |= goal.measured is not None and not goal.kept
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
