"""``Run``: one start of ``train.py`` on hosts of the testbed, each with one core."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import sysconfig
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.jobs import ROOT
from testbed import Hosts
from testbed.launch import INTERFACE
from testbed.network import address

FOLDER = ROOT / "out/two"
STEPS, MARKS = 40, (16, 24, 32, 40)
# In Gbit/s, and the ping in seconds.
LINKS = {"10 Gbit/s": (10.0, 0.0), "1 Gbit/s": (1.0, 0.0), "100 Mbit/s": (0.1, 0.03)}
_TOKENS, _LIMIT_S = FOLDER / "tokens.pt", 1500


@dataclass(frozen=True)
class Result:
    """Of rank 0: the seconds of each step, the losses after ``MARKS``, and what localsgd said."""

    seconds: list[float]
    forward_s: float
    losses: list[float]
    peak_bytes: int
    messages: list[str]

    @property
    def step_s(self) -> float:
        """The time of a usual step; DDP arranges its buckets in the second."""
        return median(self.seconds[2:] or self.seconds[1:])


@dataclass(frozen=True)
class Run:
    """A training, or its first steps.

    Attributes:
        link: a key of ``LINKS``; None for one machine.
        options: those of ``train.py``.
        wrap: the options of ``localsgd wrap``; None without it.
    """

    name: str
    link: str | None
    options: Mapping[str, Any] = field(default_factory=dict)
    wrap: tuple[str, ...] | None = None

    @property
    def is_whole(self) -> bool:
        return "stop" not in self.options

    @property
    def _path(self) -> Path:
        return FOLDER / f"{re.sub('[^A-Za-z0-9]+', '-', f'{self.name} {self.link}')}.json"

    def result(self) -> Result:
        """Trains, unless an earlier result is in ``FOLDER``."""
        if not self._path.exists():
            begin_s = time.monotonic()
            self._train()
            print(f"{self.name}, {self.link}: {time.monotonic() - begin_s:.0f} s", flush=True)
        log = self._path.with_suffix(".log").read_text()
        messages = re.findall(r"^(?:localsgd: |  )(AutoSGD took.*|--settings.*)", log, re.MULTILINE)
        return Result(**json.loads(self._path.read_text()), messages=messages)

    def seconds(self) -> list[float]:
        """Those of all steps; the ones that did not run repeat a usual step, or the period."""
        result, period = self.result(), self.options.get("options", {}).get("period")
        later = [result.step_s, *result.seconds[1:period]] if period else [result.step_s]
        return (result.seconds + later * STEPS)[:STEPS]

    def _train(self) -> None:
        options = {"marks": MARKS if self.is_whole else [], **self.options}
        command = [sys.executable, "-m", "benchmarks.two.train", str(_TOKENS), str(self._path)]
        for name, value in options.items():
            text = value if isinstance(value, str) else json.dumps(value)
            command += [f"--{name}"] if value is True else [f"--{name}", text]
        if self.wrap is not None:
            command = [sys.executable, "-m", "localsgd.cli", "wrap", *self.wrap, *command]
        _launch(command, self.link, self._path)


def with_unlike_machines(link: str) -> dict[str, dict[str, Any]]:
    """What ``unlike.py`` finds, by how many times slower the second machine is."""
    path = FOLDER / "unlike.json"
    if not path.exists():
        _launch(
            [sys.executable, "-m", "benchmarks.two.unlike", str(_TOKENS), str(path)], link, path
        )
    return dict(json.loads(path.read_text()))


def _launch(command: list[str], link: str | None, result: Path) -> None:
    """Runs a command on each host, and keeps the messages of rank 0 next to its result."""
    rate_gbit, ping_s = LINKS[link] if link else (None, 0.0)
    size, cores = 2 if link else 1, sorted(os.sched_getaffinity(0))

    def on_host(host: int) -> subprocess.CompletedProcess[str]:
        pinned = ["taskset", "-c", str(cores[host]), "env", "-u", "LOCALSGD_LISTEN", *command]
        return hosts.run_on(host, pinned, timeout_s=_LIMIT_S, env=_variables(host, size))

    with (
        Hosts([1] * size, rate_gbit=rate_gbit, delay_s=ping_s / 4) as hosts,
        ThreadPoolExecutor() as pool,
    ):
        ended = [*pool.map(on_host, range(size))]
    result.with_suffix(".log").write_text(ended[0].stderr)
    if any(process.returncode for process in ended):
        result.unlink(missing_ok=True)
        sys.exit("".join(process.stderr for process in ended))


def _variables(rank: int, size: int) -> dict[str, str]:
    """Those of torchrun, and what keeps the libraries quiet."""
    variables = {"RANK": rank, "WORLD_SIZE": size, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1}
    named = {"MASTER_ADDR": address(0), "MASTER_PORT": 29500, "GLOO_SOCKET_IFNAME": INTERFACE}
    quiet = {"HF_HUB_OFFLINE": 1, "HF_HUB_DISABLE_PROGRESS_BARS": 1, "RUST_LOG": "error"}
    return {
        name: str(it) for name, it in (variables | named | quiet | {"OMP_NUM_THREADS": 1}).items()
    }


def prepare() -> None:
    """Fetches the model, since the hosts reach only each other, and tokenizes Python's source."""
    import torch
    from transformers import AutoTokenizer

    from benchmarks.two.train import CONTEXT, PRETRAINED, model_of

    if _TOKENS.exists():
        return
    model_of("whole")
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-f]*.py"))
    text = " ".join("".join(path.read_text("utf-8") for path in paths).split())
    tokens = AutoTokenizer.from_pretrained(PRETRAINED)(text, verbose=False)["input_ids"]
    rows = torch.tensor(tokens[: len(tokens) // CONTEXT * CONTEXT]).view(-1, CONTEXT)
    FOLDER.mkdir(parents=True, exist_ok=True)
    torch.save(rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))], _TOKENS)
