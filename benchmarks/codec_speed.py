"""On one core: how fast do codecs encode and decode, with numba?"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

import localsgd
from benchmarks.jobs import run_here, script
from benchmarks.measure import in_turn_on_all_ranks
from benchmarks.report import Goal, Report
from localsgd.comm.codecs import (
    BFLOAT16,
    E3M0,
    E5M2,
    FLOAT16,
    Codec,
    Int8,
    RandomK,
    Sign,
    TopK,
    TwoBit,
)

COUNT = 4_000_000
# What the passes of two hosts give a codec at a time.
CHUNK = 32_768
CODECS: dict[str, Codec] = {
    "float16": FLOAT16,
    "bfloat16": BFLOAT16,
    "int8": Int8(),
    "8 bits (E5M2)": E5M2(),
    "4 bits (E3M0)": E3M0(),
    "top 1 %": TopK(41),
    "2 bits": TwoBit(),
    "sign": Sign(),
    "random 1 %": RandomK(0.01),
}


def worker(options: Mapping[str, Any]) -> dict[str, list[float]] | None:
    values = np.random.default_rng(0).normal(size=COUNT).astype(np.float32)
    found = np.empty_like(values)

    def both(codec: Codec) -> Callable[[], None]:
        def run() -> None:
            for start in range(0, COUNT, CHUNK):
                part = values[start : start + CHUNK]
                message = np.empty(codec.encoded_bytes(part.size), np.uint8)
                codec.encode(part, message)
                codec.decode(message, found[start : start + CHUNK])

        return run

    ways = {name: both(codec) for name, codec in CODECS.items()}
    for way in ways.values():
        way()
    localsgd.world()
    return in_turn_on_all_ranks(ways, options["rounds"])


def measure(rounds: int) -> Report:
    report = Report("codec_speed", f"{__doc__} {COUNT / 1e6:g} M float32 in blocks of {CHUNK:,}.")
    times = run_here("benchmarks.codec_speed", 1, {"rounds": rounds})
    spreads = report.add_times("encode and decode", times, baseline="int8")
    for name in ("2 bits", "sign"):
        ratio = spreads[name].median / spreads["int8"].median
        report.goals.append(Goal("codec-speed", name, ratio, 1.5, False, "times int8"))
    return report


if __name__ == "__main__":
    script(measure, worker, rounds=11)
