"""How much memory does a rank need?

Memory is the growth of the proportional set size (Pss), which divides shared memory among the
ranks that use it. A smaller training runs first, so that loading the compiler does not count. A
thread samples the peak. The inner optimizer is plain SGD, which has no state.
"""

from __future__ import annotations

import gc
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

import localsgd
from benchmarks.jobs import run_here, script
from benchmarks.report import Goal, Report
from localsgd import codecs

COUNT, LAYERS, RANKS, PERIOD = 25_600_000, 16, 2, 4
_CODEC = codecs.TopK(64, 4096, values=codecs.TwoBit())
_METHODS: Mapping[str, Callable[[Any], localsgd.PostLocalSGDOptimizer]] = {
    "local SGD": lambda inner: localsgd.LocalSGD(inner, PERIOD),
    "DiLoCo": lambda inner: localsgd.DiLoCo(inner, PERIOD),
    "asynchronous DiLoCo": lambda inner: localsgd.DecoupledDiLoCo(inner, PERIOD),
    "sparse rounds": lambda inner: localsgd.PostLocalSGDOptimizer(
        inner, localsgd.SparseAverager(localsgd.every(PERIOD), _CODEC)
    ),
}
_MOST_MODELS = {"asynchronous DiLoCo": 6.0, "sparse rounds": 4.0}
_MOST_AT_PEAK = 7.0


def worker(options: Mapping[str, Any]) -> list[float] | None:
    comm = localsgd.world()
    small = _trained(options["method"], COUNT // 8)
    small.flush()
    gc.collect()
    comm.barrier()
    samples, done = [_memory_bytes()], threading.Event()

    def sample() -> None:
        while not done.wait(0.002):
            samples.append(_memory_bytes())

    sampler = threading.Thread(target=sample)
    sampler.start()
    training = _trained(options["method"], COUNT)
    comm.barrier()
    at_rest = _memory_bytes()
    training.flush()
    done.set()
    sampler.join()
    models = [(nbytes - samples[0]) / (4 * COUNT) for nbytes in (at_rest, max(at_rest, *samples))]
    found: list[float] = np.max(comm.collect(models), axis=0).tolist()
    return found if comm.rank == 0 else None


def _trained(method: str, count: int) -> localsgd.PostLocalSGDOptimizer:
    params = localsgd.Arena({str(i): np.zeros(count // LAYERS, np.float32) for i in range(LAYERS)})
    training = _METHODS[method](localsgd.optim.SGD(params, lr=0.1))
    random = np.random.default_rng(params.comm.rank)
    for _ in range(6 * PERIOD):
        random.random(dtype=np.float32, out=params.grad.flat)
        training.step()
    return training


def _memory_bytes() -> int:
    words = Path("/proc/self/smaps_rollup").read_text().split()
    return int(words[words.index("Pss:") + 1]) * 1024


def measure(rounds: int) -> Report:
    """One job for each method; ``rounds`` has no meaning here."""
    question = (__doc__ or "").partition("\n")[0]
    setting = f"{RANKS} ranks of one host, {COUNT / 1e6} M float32"
    report = Report("engine", f"{question} {setting}; parameters and gradients are 2 models.")
    report.columns = ["method", "models between rounds", "at the peak"]
    for method in _METHODS:
        at_rest, peak = run_here("benchmarks.engine", RANKS, {"method": method})
        report.rows.append([method, f"{at_rest:.2f}", f"{peak:.2f}"])
        report.goals.append(Goal("peak-memory", method, peak, _MOST_AT_PEAK, False, "models"))
        if method in _MOST_MODELS:
            most = _MOST_MODELS[method]
            report.goals.append(Goal("memory", method, at_rest, most, False, "models"))
    return report


if __name__ == "__main__":
    script(measure, worker, rounds=1)
