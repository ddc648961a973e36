"""The trainings, and their runs; asking for one starts it, unless its result is in ``FOLDER``."""

from __future__ import annotations

import json
import math
import re
import sys
from ast import literal_eval
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.jobs import ROOT
from benchmarks.two_hosts import WRAP, Link, launch, source_digest
from localsgd.tuning import Setting
from localsgd.tuning.efficiency import efficiency

FOLDER = ROOT / "out/pace"
DISTANT = Link(50, 40)
_BARE_STEPS = 24
# Every 256 quantized values have scales of up to 8 bytes.
_SCALE_BITS = 0.25


class Run(NamedTuple):
    """The seconds of a step without communication and of each step, and the last setting."""

    bare_s: float
    seconds: Sequence[float]
    setting: Setting

    @property
    def late(self) -> float:
        """The share of the time spent computing, in the whole periods of the second half."""
        period = self.setting.period or 1
        steps = period * max(1, len(self.seconds) // (2 * period))
        return self.bare_s / fmean(self.seconds[-steps:])

    @property
    def progress(self) -> float:
        """That of the second half, relative to DDP without any communication."""
        return self.late * efficiency(self.setting, workers=2)

    @property
    def start_s(self) -> float:
        """What the run has taken beyond the pace of its second half."""
        return sum(self.seconds) - len(self.seconds) * self.bare_s / self.late


class Job(NamedTuple):
    """A program of this package with its arguments."""

    program: str
    link: Link
    steps: int
    words: tuple[object, ...]

    def chosen(self, number: int) -> Run:
        """Under ``wrap``, which chooses the settings."""
        return self.run((*WRAP, "--local-steps"), str(number))

    def given(self, setting: Setting) -> Run:
        steps = 4 * (setting.period or 2)
        prefix = *WRAP, "--settings", f"{{0: {setting}}}"
        return self._replace(steps=steps).run(prefix, briefly(setting))._replace(setting=setting)

    def run(self, prefix: Sequence[str] = (), label: str = "") -> Run:
        name = re.sub(r"\W+", "-", f"{self.program} {self.link} {self.steps} {self.words} {label}")
        path = FOLDER / (source_digest() if prefix else "peers") / f"{name}.json"
        result, said = launch([*prefix, *self._command(path)], self.link, path)
        bare_s = result.get("bare_s") or self._bare_s(path.with_stem(f"{name} bare"))
        last = ["", *re.findall(r"dict\((.*?)\)", said)][-1]
        options = {key: literal_eval(value) for key, value in re.findall(r"(\w+)=([^,]+)", last)}
        return Run(bare_s, result["seconds"], Setting(**options))

    def _bare_s(self, path: Path) -> float:
        """For a program that cannot time such a step itself: on one host, and without ``wrap``."""
        result, _ = launch(self._replace(steps=_BARE_STEPS)._command(path), None, path, hosts=1)
        return fmean(result["seconds"][_BARE_STEPS // 4 :])

    def _command(self, path: Path) -> list[str]:
        words = [f"benchmarks.pace.{self.program}", path, self.steps, *self.words]
        return [sys.executable, "-m", *map(str, words)]


def briefly(setting: Setting) -> str:
    keys = ("period", "bits", "fragments", "delay")
    return (
        ", ".join(f"{key} {getattr(setting, key)}" for key in keys)
        if setting.period
        else setting.in_words
    )


class Row(NamedTuple):
    """A training of ``train.py``."""

    link: Link
    steps: int
    millions: int
    dtype: str
    step_s: float

    def __str__(self) -> str:
        return f"{self.millions} M {self.dtype}, {self.step_s:g} s"

    @property
    def bits(self) -> int:
        return 32 if self.dtype == "float32" else 16

    @property
    def sending_s(self) -> float:
        """The least time in which the link carries the model."""
        return self.millions * self.bits / self.link.rate_mbit

    def period_with_bytes_of(self, setting: Setting) -> int:
        """The even period at which uncompressed rounds send as much per step as a setting."""
        compression = self.bits / (setting.bits + _SCALE_BITS) if setting.bits else 1
        return 2 * math.ceil((setting.period or 1) * compression / 2)

    def job(self, *words: object) -> Job:
        return Job("train", self.link, self.steps, (self.millions, self.dtype, self.step_s, *words))

    def of_peer(self, peer: str, period: int, **options: Any) -> float:
        """The share of computing in the second period."""
        words = "--peer", peer, "--options", json.dumps({"period": period, **options})
        return self._replace(steps=2 * period).job(*words).run().late


ROWS = (
    Row(Link(1000), 96, 124, "float32", 0.25),
    Row(Link(10_000), 96, 124, "float32", 0.25),
    Row(Link(1000), 64, 500, "bfloat16", 1),
    Row(DISTANT, 96, 20, "float32", 0.25),
)
