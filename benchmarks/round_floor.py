"""How far is a direct round between two hosts from the least arithmetic that it needs?

    python -m benchmarks.round_floor

The baseline makes two passes with 8-bit quantization, without messages, exact rounding, NaN checks
or short blocks. The rounds are those of AutoSGD, between two threads on one core. The two run
alternately, and are measured in CPU time. A round in the background also copies the parameters out
and adds its result to them. A GPU does that itself, so the last column leaves out these copies.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable
from functools import partial
from itertools import product
from typing import Any

import numba
import numpy as np

from benchmarks.readme import publish
from benchmarks.report import Report
from localsgd import Arena, AutoSGD, optim, run_threads
from localsgd.comm.communicator import Array, Communicator

_COUNT, _BLOCK, _PERIOD, _TENSORS, _MOMENTUM = 1 << 25, 256, 8, 16, 0.646
_DIRECT = {"period": _PERIOD, "direct": True, "outer_momentum": _MOMENTUM, "outer_ramp": 4}


def _widen(bits: Any) -> Any:
    return np.uint32(np.uint32(bits) << np.uint32(16)).view(np.float32)


def _narrow(value: Any) -> Any:
    return np.uint16((np.float32(value).view(np.uint32) + np.uint32(0x8000)) >> np.uint32(16))


def _floor(values: Array) -> Callable[[], None]:
    """The two passes, for a model of the size and dtype of these values."""
    is_half = values.itemsize == 2
    inlined: Any = numba.njit(inline="always")
    load, store = map(inlined, (_widen, _narrow) if is_half else [lambda it: it] * 2)

    def passes(x: Array, anchor: Array, momentum: Array, *messages: Array) -> None:
        codes, scales, other_codes, other_scales = messages
        delta, rate = np.empty(_BLOCK, np.float32), np.float32(_MOMENTUM)
        bits = delta.view(np.int32)
        for row in range(len(x)):
            largest = np.int32(1)
            for i in range(_BLOCK):
                delta[i] = load(x[row, i]) - load(anchor[row, i])
            for i in range(_BLOCK):
                largest = max(largest, np.int32(bits[i] & 0x7FFF_FFFF))
            scales[row] = scale = np.int32(largest).view(np.float32) / np.float32(127)
            for i in range(_BLOCK):
                codes[row, i] = np.int8(np.rint(delta[i] / scale))
        for row in range(len(x)):
            scale, other = scales[row], other_scales[row]
            for i in range(_BLOCK):
                sent = np.float32(codes[row, i]) * scale
                mean = np.float32(0.5) * (sent + np.float32(other_codes[row, i]) * other)
                momentum[row, i] = moved = rate * momentum[row, i] + mean
                step = mean + rate * moved
                anchor[row, i] = store(load(anchor[row, i]) + step)
                x[row, i] = store(load(x[row, i]) + step - sent)

    rows = (values.view(np.uint16) if is_half else values).reshape(-1, _BLOCK)
    x, anchor, momentum = rows.copy(), np.roll(rows, 1), np.ones(rows.shape, np.float32)
    messages = [it for _ in "ab" for it in (np.ones(x.shape, "i1"), np.ones(len(x), "f4"))]
    return partial(numba.njit(error_model="numpy")(passes), x, anchor, momentum, *messages)


def _times(
    comm: Communicator, values: Array, floor: Callable[[], None], setting: dict[str, Any], runs: int
) -> Array:
    """The nanoseconds per value and host of the floor, a round, and the training thread's part."""
    parts = np.split(values, _TENSORS)
    params = Arena({str(index): part for index, part in enumerate(parts)}, comm)
    training = AutoSGD(optim.SGD(params, 1.0), settings={0: setting})
    averager = training.averager
    # So the untimed step below is the second of each period, in which no round starts or ends.
    training.step()
    found = []
    for run in range(1 + runs):
        # Other values in each round and on each host. Writing them would restart the rounds.
        params.grad.flat[...] = params.flat - np.roll(values, 1 + 2 * run + comm.rank)
        training.step()
        comm.barrier()
        begin_s = time.thread_time()
        if comm.rank == 0:
            floor()
        floor_s = time.thread_time() - begin_s
        comm.barrier()
        begin_s, own_s = time.process_time(), time.thread_time()
        for _ in range(_PERIOD - 1):
            averager.average_parameters(params)
        comm.barrier()
        found.append([floor_s, (time.process_time() - begin_s) / 2, time.thread_time() - own_s])
        comm.barrier()
    return np.asarray(np.median(found[1:], axis=0) * 1e9 / values.size)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--dtypes", nargs="+", default=["float32", "bfloat16"])
    parser.add_argument("--bits", nargs="+", type=int, default=[8, 2, 1])
    parser.add_argument("--delays", nargs="+", type=int, default=[1], help="0 is blocking")
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    os.environ.update(LOCALSGD_THREADS="1")
    os.sched_setaffinity(0, [max(cores := os.sched_getaffinity(0))])
    normal = np.resize(np.random.default_rng(0).standard_normal(1_000_003, np.float32), _COUNT)
    question = "How many nanoseconds of one core does a direct round take for each parameter?"
    report = Report(
        "round_floor", question, notes=[" ".join(str(__doc__).split("\n\n")[2].split())]
    )
    report.columns = ["parameters", "bits", "delay", "least arithmetic", "round"]
    report.columns += ["ratio", "without copies"]
    for dtype in options.dtypes:
        floor = _floor(values := normal.astype(dtype))
        for bits, delay in product(options.bits, options.delays):
            setting = {**_DIRECT, "bits": bits, "delay": delay, "fragments": 2 if delay else 1}
            work = partial(_times, values=values, floor=floor, setting=setting, runs=options.runs)
            least, whole, copies = run_threads(2, work, hosts="1+1")[0]
            cells = [f"{it:.2f}" for it in (least, whole, whole / least)]
            bare = f"{(whole - copies) / least:.2f}" if delay else ""
            report.rows.append([dtype, str(bits), str(delay), *cells, bare])
    os.sched_setaffinity(0, cores)
    publish([report])


if __name__ == "__main__":
    main()
