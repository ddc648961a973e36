"""On two hosts with a fast link: what do AutoSGD's rounds add to a period of 8 steps?

Each release uses the rounds that it chooses for two hosts on a slow link. The former release is
taken from git. The largest model needs 16 GB of free memory.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.jobs import LIMIT_S, ROOT, script
from benchmarks.report import Goal, Report, shown
from localsgd import run_threads
from localsgd.comm import solo
from localsgd.comm.codecs import Sign
from localsgd.comm.memory import available_bytes
from localsgd.comm.reduction import Job
from localsgd.comm.reduction.fused import Fused, Received
from localsgd.comm.reduction.transfers import Batch
from localsgd.engine.trial_rounds import trial_round
from localsgd.outer.ramped import Ramped

_RELEASE = "5cfa8ccd"
_SMALL, _LARGE, _SCALES = 30_000, 100_000_000, (40_000_000, 400_000_000)
_FORMER = {"period": 8, "bits": 2, "outer_momentum": 0.75, "lr_factor": 0.45, "beta1": 0.5}
_DIRECT = {"bits": 1, "direct": True, "outer_ramp": 4}
_BLOCKING, _BACKGROUND = "blocking", "4 fragments in the background"
_MODES: Mapping[str, Mapping[str, int]] = {_BLOCKING: {}, _BACKGROUND: {"fragments": 4, "delay": 2}}


class Found(NamedTuple):
    """Of a job: the seconds that rounds add to a period, their memory in models, and a copy."""

    added_s: float
    models: float
    copy_s: float


def measure(rounds: int) -> Report:
    report = Report("round_cost", (__doc__ or "").splitlines()[0])
    report.columns = ["parameters", "rounds", "added time", _RELEASE, "memory, in models", _RELEASE]

    def add(count: int, words: str, now: Found, before: Found | None = None) -> None:
        def time_of(found: Found) -> str:
            each = f"{1e9 * found.added_s / count:.1f} ns per parameter"
            return shown(found.added_s) if count == _SMALL else each

        times = [time_of(now), f"{time_of(before)} ({before[0] / now[0]:.1f})" if before else ""]
        memory = [f"{it.models:.2f}" if it and count != _SMALL else "" for it in (now, before)]
        report.rows.append([f"{count:,}", words, *times, *memory])

    def want(name: str, words: str, found: float, most: float, unit: str) -> None:
        report.goals.append(Goal(name, words, found, most, False, unit))

    with tempfile.TemporaryDirectory() as former:
        archive = subprocess.check_output(["git", "archive", _RELEASE], cwd=ROOT)
        subprocess.run(["tar", "x", "-C", former], input=archive, check=True)
        for count, periods in ((_SMALL, 80 * rounds), (_LARGE, rounds)):
            for mode, options in _MODES.items():
                now = _job(ROOT, count, periods, {**_FORMER, **options, **_DIRECT})
                add(count, mode, now, _job(Path(former), count, periods, {**_FORMER, **options}))
                if count == _SMALL:
                    want("small-round", mode, 1e3 * now.added_s, 3 if options else 1, "ms")
                else:
                    want("large-round", mode, 1e9 * now.added_s / count, 4, "ns per parameter")
                    want("round-memory", mode, now.models, 2.5, "models")
    words = "blocking, in 2 bits through owners, as with more hosts"
    add(_LARGE, words, now := _job(ROOT, _LARGE, rounds, _FORMER))
    want("round-memory", "with a buffer of errors", now.models, 3.5, "models")
    report.notes.append(
        "The added time is that of a period minus the processor time of its inner steps. "
        f"Copying the model takes {1e9 * now.copy_s / _LARGE:.1f} ns per parameter. Memory is the "
        "peak of a host without model, optimizer and compiler. The hosts are processes with one "
        "core each, so a round in the background takes its time from the steps."
    )
    if available_bytes() < 40 * _SCALES[1]:
        reason = "the largest model needs more memory"
        report.goals.append(Goal("round-scaling", "", None, 1.2, False, "times", reason))
    else:
        small, large = (_job(ROOT, it, rounds, {**_FORMER, **_DIRECT}, "SGD") for it in _SCALES)
        for count, found in zip(_SCALES, (small, large), strict=True):
            add(count, "blocking, with SGD", found)
        growth = large.added_s / small.added_s * _SCALES[0] / _SCALES[1]
        want("round-scaling", "time per parameter", growth, 1.2, "times")
        want("round-scaling", "memory per parameter", large.models / small.models, 1.2, "times")
    faster = _with_two_threads(2 * rounds)
    report.notes.append(f"On one host, two threads make the passes {faster:.2f} times as fast.")
    report.goals.append(Goal("round-threads", "2 against 1", faster, 1.7, True, "times faster"))
    return report


def _job(
    tree: Path, count: int, periods: int, setting: Mapping[str, Any], inner: str = "AdamW"
) -> Found:
    """What ``round_job.py`` finds with the library in this folder."""
    launch = [sys.executable, "-m", "localsgd.cli", "run", "-n", "2", "--layout", "1+1"]
    job = [str(Path(__file__).with_name("round_job.py")), str(count), str(periods), inner]
    output = subprocess.check_output(
        [*launch, *job, json.dumps(setting)],
        cwd=tree,
        env={**os.environ, "PYTHONPATH": str(tree), "LOCALSGD_COMPILE": "first"},
        stdin=subprocess.DEVNULL,
        text=True,
        timeout=LIMIT_S,
    )
    return Found(**json.loads(output[output.index("{") : output.rindex("}") + 1]))


def _with_two_threads(rounds: int) -> float:
    """How many times faster the passes of a direct round are with two threads."""
    count, length = _LARGE // (1 << 21) << 21, 1 << 21
    random = np.random.default_rng(0)
    values, comm = random.standard_normal(count, np.float32), solo()
    codec, update = trial_round(comm, count, values.dtype, Sign(), Ramped(0.5, 1), is_direct=True)
    job = Job("mean", [1.0, 1.0], codec=codec, update=update, finite=True)
    os.environ["LOCALSGD_COMPILE"] = "first"
    hosts = run_threads(2, lambda it: it.topology, hosts="1+1")[0]
    fused = Fused.of(job, count, values.dtype, hosts, 0)
    batches = [
        Batch(slice(it, it + length), (length // 16,) * 16) for it in range(0, count, length)
    ]
    messages = np.zeros((len(batches), codec.encoded_bytes(length)), np.uint8)

    def passes() -> None:
        assert fused is not None
        for batch, message in zip(batches, messages, strict=True):
            fused.encoded(values[batch.part], batch, "values", message)
        for batch, message in zip(batches, messages, strict=True):
            own = values[batch.part]
            fused.exchange(batch, Received([message] * 2, [1, 1], 0, own), batch.part.start, [own])

    seconds: dict[str, list[float]] = {"1": [], "2": []}
    for threads in [*seconds] * (rounds + 1):
        os.environ["LOCALSGD_THREADS"], begin = threads, time.perf_counter()
        passes()
        seconds[threads].append(time.perf_counter() - begin)
    return float(np.median(seconds["1"][1:]) / np.median(seconds["2"][1:]))


if __name__ == "__main__":
    script(measure, lambda options: None, rounds=4)
