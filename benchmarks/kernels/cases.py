"""One side of the comparison: reads the name of a case from each line, and prints its CPU time.

It runs with the kernels, or with ``LOCALSGD_KERNELS=0``.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from copy import deepcopy
from functools import cache, partial
from mmap import PAGESIZE
from typing import Any

import numpy as np

from localsgd import Arena, ModelAverager, codecs, every, optim, outer, run_threads, solo
from localsgd.comm.codecs import Codec
from localsgd.comm.codecs.levels import Levels
from localsgd.comm.codecs.sparse import largest
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.reduction.fused import add
from localsgd.outer.ramped import Ramped
from localsgd.tuning.trial_rounds import trial_round

# Returns the CPU seconds of one run.
Timer = Callable[[], float]

# Values that fit the second-level cache, and values that come from memory.
SIZES = (1 << 17, 1 << 23)
SCALED = (codecs.Int8(), codecs.E5M2(), codecs.E3M0(), codecs.TwoBit(), codecs.Sign())
OUTER = {
    "SGD": outer.SGD(0.7),
    "heavy ball": outer.SGD(0.7, momentum=0.9),
    "Nesterov": outer.SGD(0.7, momentum=0.9, nesterov=True),
    "SlowMo": outer.SlowMo(lambda: 0.1),
}


def aligned(values: Array) -> Array:
    """A copy that begins 16 bytes into a page, as the first large arrays of a process do.

    Otherwise each side's heap would decide how many vectors lie in two cache lines.
    """
    memory = np.empty(values.nbytes + PAGESIZE, np.uint8)
    start = (16 - memory.ctypes.data) % PAGESIZE
    copy = memory[start : start + values.nbytes].view(values.dtype)
    copy[:] = values
    return copy


def normal(count: int, dtype: Any = np.float32, seed: int = 0) -> Array:
    return aligned(np.random.default_rng(seed).standard_normal(count, np.float32).astype(dtype))


def timer(work: Callable[[], object], count: int, reset: Callable[[], object] = list) -> Timer:
    def seconds() -> float:
        total = 0.0
        repeats = max(1, SIZES[-1] // count // 4)
        for _ in range(repeats):
            reset()
            begin = time.thread_time()
            work()
            total += time.thread_time() - begin
        return total / repeats

    return seconds


def round_time(
    comm: Communicator, reset: Callable[[], object], work: Callable[[], object]
) -> float:
    """The CPU time of one of the threads in a second round, since the first has the page faults."""
    for _ in range(2):
        reset()
        comm.barrier()
        begin = time.process_time()
        work()
        comm.barrier()
        seconds = time.process_time() - begin
        comm.barrier()
    return seconds / comm.size


def mean(ranks: int, dtype: Any, step: outer.OuterOptimizer | None, count: int) -> Timer:
    values = normal(count + ranks, dtype)

    def work(comm: Communicator) -> float:
        params = Arena({"x": np.zeros(count, dtype)}, comm, grad=False)
        averager = ModelAverager(every(1), comm, outer=deepcopy(step))
        averager.begin(params)
        reset = partial(np.copyto, params.flat, values[comm.rank :][:count])
        return round_time(comm, reset, partial(averager.average_parameters, params))

    return lambda: run_threads(ranks, work)[0]


def inner_step(kind: Any, options: dict[str, Any], dtype: Any, count: int) -> Timer:
    params = Arena({"x": normal(count, dtype)}, solo())
    optimizer = kind(params, lr=0.01, **options)
    reset = partial(np.copyto, params.grad["x"], normal(count, dtype, 1))
    return timer(optimizer.step, count, reset)


def coding(codec: Codec, *, decodes: bool, count: int) -> Timer:
    values = normal(count)
    message = aligned(np.empty(codec.encoded_bytes(count), np.uint8))
    codec.encode(values, message)
    if decodes:
        return timer(partial(codec.decode, message, values), count)
    return timer(partial(codec.encode, values, message), count)


def levels(bits: int, width: int, *, decodes: bool, count: int) -> Timer:
    codec = Levels(bits)
    matrix = normal(count // width * width).reshape(-1, width)
    record = np.empty(codec.record_bytes(*matrix.shape), np.uint8)
    codec.encode(matrix, record)
    if decodes:
        return timer(partial(codec.decode_sum, [record, record.copy()], [0.5, 0.5], matrix), count)
    return timer(partial(codec.encode, matrix, record), count)


def top_k(count: int) -> Timer:
    return timer(partial(largest, normal(count).reshape(-1, 4096), 41), count)


def addition(count: int) -> Timer:
    return timer(partial(add, normal(count, "bfloat16"), normal(count, "bfloat16", 1)), count)


def compressed_round(codec: Codec, dtype: str, hosts: str, is_direct: bool, count: int) -> Timer:
    """All passes, with the messages between threads; the time is that of one rank."""
    values = normal(count + 8, dtype)
    size = sum(map(int, hosts.split("+")))

    def work(comm: Communicator) -> float:
        buffer = comm.allocate(count, dtype)
        placed, update = trial_round(
            comm, count, buffer.dtype, codec, Ramped(0.5, 1), is_direct=is_direct
        )
        shifts = iter((0, 4))

        def reset() -> None:
            buffer[:] = values[next(shifts) + comm.rank :][:count]

        average = partial(comm.allreduce, buffer, "mean", codec=placed, update=update, finite=True)
        return round_time(comm, reset, average)

    return lambda: run_threads(size, work, hosts=hosts)[0]


def kinds() -> Iterator[tuple[str, str, Callable[..., Timer]]]:
    """The row of the table, the name, and the case for any ``count``."""
    for dtype in ("float32", "float64"):
        for ranks in (2, 4):
            yield "round on one host", f"{ranks} ranks, {dtype}", partial(mean, ranks, dtype, None)
        for name, step in OUTER.items():
            yield "round with an outer step", f"{name}, {dtype}", partial(mean, 2, dtype, step)
        yield "SGD", f"plain, {dtype}", partial(inner_step, optim.SGD, {}, dtype)
        options = {"momentum": 0.9, "weight_decay": 0.01}
        yield "SGD", f"momentum, {dtype}", partial(inner_step, optim.SGD, options, dtype)
        yield "Adam", f"AdamW, {dtype}", partial(inner_step, optim.AdamW, {}, dtype)
    for verb, decodes in (("encode", False), ("decode", True)):
        for codec in (*SCALED, codecs.FLOAT16):
            yield f"{verb} with a codec", codec.name, partial(coding, codec, decodes=decodes)
        for bits, width in ((4, 768), (2, 768), (2, 64)):
            case = partial(levels, bits, width, decodes=decodes)
            yield f"{verb} gradients", f"{bits} bits, {width} columns", case
    yield "top-k", "41 of 4096", top_k
    yield "addition", "bfloat16", addition
    for row, is_direct in (("direct round", True), ("round through owners", False)):
        for dtype, hosts in (("float32", "1+1"), ("bfloat16", "1+1"), ("bfloat16", "2+2")):
            for codec in SCALED:
                case = partial(compressed_round, codec, dtype, hosts, is_direct)
                yield row, f"{codec.name}, {dtype}, {hosts}", case


CASES = {
    f"{row}: {name}, {count} values": partial(case, count=count)
    for row, name, case in kinds()
    # A short round between threads consists mostly of waiting.
    for count in (SIZES[1:] if "round" in row else SIZES)
}


def main() -> None:
    prepared = cache(lambda name: CASES[name]())
    last = None
    for line in sys.stdin:
        if line != last:
            prepared.cache_clear()
        last = line
        print(prepared(line.strip())(), flush=True)


if __name__ == "__main__":
    main()
