"""What ``make bench-gpu`` and ``make check-gpu`` share: parts with time limits, and the header."""

from __future__ import annotations

import os
import platform
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Literal

import torch

import localsgd

ROOT = Path(__file__).resolve().parents[2]
SIMULATED = "sim"
# The exit code of a test that was skipped, for automake and others.
NO_GPU = 77
# Both commands end within ten minutes.
TOTAL_S = 570.0

type Outcome = Literal["passed", "FAILED", "TIMED OUT", "no time left"]


def find_accelerator(kind: str | None) -> str | None:
    """The type of torch's accelerator; None if there is none, or if it is of another type."""
    if kind == SIMULATED:
        import_module("simulated_device").install()
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    return accelerator.type if accelerator and kind in (None, accelerator.type) else None


def has_jax_for_gpus() -> bool:
    return all(find_spec(name) for name in ("jax_plugins", "optax", "flax"))


def header(kind: str) -> str:
    """The versions and the hardware."""
    if kind == SIMULATED:
        devices = "the simulated device, which says nothing about real hardware"
    else:
        name = getattr(torch.get_device_module(kind), "get_device_name", lambda _: kind)(0)
        devices = f"{torch.accelerator.device_count()} x {name}"
    return (
        f"localsgd {localsgd.__version__}, Python {platform.python_version()}, "
        f"{platform.platform()}, {len(os.sched_getaffinity(0))} cores\n"
        f"torch {torch.__version__} on {devices}"
    )


def run_part(
    command: Sequence[str], processes: Sequence[Mapping[str, str]], log: Path, limit_s: float
) -> Outcome:
    """Runs a command once for each dict of variables, until one fails; leaves no process behind."""
    log.parent.mkdir(parents=True, exist_ok=True)
    log.write_text("")
    if limit_s <= 0:
        return "no time left"
    deadline = time.monotonic() + limit_s
    common = {
        **os.environ,
        "PYTHONUNBUFFERED": "1",
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "NCCL_SOCKET_IFNAME": "lo",
        "XLA_PYTHON_CLIENT_PREALLOCATE": "false",
    }
    with log.open("a") as output:
        running = [
            subprocess.Popen(
                command,
                env={**common, **variables},
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                process_group=0,
            )
            for variables in processes
        ]
    try:
        while time.monotonic() < deadline:
            codes = [process.poll() for process in running]
            if any(codes):
                return "FAILED"
            if None not in codes:
                return "passed"
            time.sleep(0.1)
        return "TIMED OUT"
    finally:
        for process in running:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
