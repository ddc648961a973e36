"""Times steps and rounds of GPT-2 on one GPU, which two processes share as two hosts.

Ends with 1 if a part fails, and with 77 if there is no accelerator.
"""

from __future__ import annotations

import argparse
import re
import socket
import sys
import time
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path

import torch

from benchmarks.gpu.gpt import SIZES
from benchmarks.gpu.hosts import wrap_settings
from benchmarks.gpu.parts import (
    NO_GPU,
    ROOT,
    SIMULATED,
    TOTAL_S,
    Outcome,
    find_accelerator,
    has_jax_for_gpus,
    header,
    run_part,
)
from benchmarks.gpu.worker import ALONE, FIGURE, ON_TWO_HOSTS
from localsgd.comm.memory.available import available_bytes
from localsgd.torch.device.room import free_bytes

_PART_S = 150.0
# The large model takes about this much of the GPU and of the host, for both processes.
_LARGE_BYTES = 100e9
# Each row, with the one that it is compared with.
_ROWS = {
    "step without a round": "plain step",
    "wrap in 2 bits": "plain step",
    "wrap in local steps at 10 Gbit/s": "plain step",
    "round of PostLocalSGDOptimizer": "round of torch's",
    "round of DiLoCo": "round of torchft's",
    "round of DiLoCo in 2 bits": "round of DiLoCo",
    "round of DiLoCo in 2 bits on the GPU": "round of DiLoCo in 2 bits",
    "codec in 4 bits": "codec in 4 bits without Triton",
    "codec in 2 bits": "codec in 2 bits without Triton",
    "local step of Optax": "step of jitted optax",
}


def default_sizes(kind: str) -> list[str]:
    if kind == SIMULATED:
        return ["tiny"]
    free = min(free_bytes(torch.device(kind, 0)), available_bytes())
    return ["124M", "1.3B"] if free > _LARGE_BYTES else ["124M"]


def default_parts() -> list[str]:
    is_installed = {"torchft": bool(find_spec("torchft")), "jax": has_jax_for_gpus()}
    return [part for part in ON_TWO_HOSTS | ALONE if is_installed.get(part, True)]


def run(kind: str, size: str, part: str, log: Path, limit_s: float) -> Outcome:
    command = [sys.executable, "-m", "benchmarks.gpu.worker", kind, size, part]
    if part == "wrap":
        settings = repr(wrap_settings(SIZES[size]))
        command = [sys.executable, "-m", "localsgd.cli", "wrap", "--settings", settings, *command]
    return run_part(command, [{}] if part in ALONE else _two_hosts(), log, limit_s)


def _two_hosts() -> list[dict[str, str]]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": "2"}
    common |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "LOCALSGD_HOSTS": "1+1"}
    return [{**common, "RANK": rank} for rank in "01"]


def rows_of(size: str, seconds: Mapping[str, float]) -> Iterator[str]:
    def in_ms(name: str) -> str:
        return f"{1e3 * seconds[name]:,.1f}" if name in seconds else "-"

    for name, baseline in _ROWS.items():
        if measured := seconds.keys() & {name, baseline}:
            ratio = f"{seconds[name] / seconds[baseline]:.2f}" if len(measured) == 2 else "-"
            yield f"| {size} | {name} | {in_ms(name)} | {baseline} | {in_ms(baseline)} | {ratio} |"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device", help="the type of the device; by default torch's accelerator")
    parser.add_argument("--sizes", nargs="+", choices=SIZES, help="by default those that fit")
    parser.add_argument("--parts", nargs="+", choices=ON_TWO_HOSTS | ALONE)
    parser.add_argument("--logs", type=Path, default=ROOT / "out" / "bench-gpu")
    options = parser.parse_args()
    deadline = time.monotonic() + TOTAL_S
    if (kind := find_accelerator(options.device)) is None:
        print("no GPU here: nothing was measured")
        return NO_GPU
    rows: list[str] = []
    failures = []
    sizes = options.sizes or default_sizes(kind)
    for size in sizes:
        seconds: dict[str, float] = {}
        for part in options.parts or default_parts():
            if part in ALONE and size != sizes[0]:
                continue
            log = options.logs / f"{size}-{part}.log"
            start = time.monotonic()
            outcome = run(kind, size, part, log, min(_PART_S, deadline - start))
            print(f"{size}, {part}: {outcome} after {time.monotonic() - start:.0f} s", flush=True)
            figures = re.findall(rf"^{FIGURE} (\S+) (.*)", log.read_text(errors="replace"), re.M)
            seconds |= {name: float(figure) for figure, name in figures}
            if outcome != "passed":
                failures.append(f"{size}, {part}: {outcome}; see {log}")
        rows += rows_of(size, seconds)
    print("\nFor a report, paste the lines from here on.", header(kind), "", sep="\n")
    print("| model | what | ms | compared with | ms | ratio |", "|---" * 6 + "|", sep="\n")
    print(*rows, *failures, sep="\n")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
