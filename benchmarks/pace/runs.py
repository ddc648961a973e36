"""The trainings, and their runs; asking for one starts it, unless its result is in ``FOLDER``."""

from __future__ import annotations

import json
import re
import sys
from ast import literal_eval
from collections.abc import Sequence
from typing import Any, NamedTuple

from benchmarks.jobs import ROOT
from benchmarks.two_hosts import WRAP, Link, launch
from localsgd.tuning import Setting

FOLDER = ROOT / "out/pace"
DISTANT = Link(50, 40)


class Run(NamedTuple):
    """The share of the time spent computing, in all steps and in their second half.

    Attributes:
        setting, settings: the last one, and how many were chosen.
    """

    whole: float
    late: float
    first_s: float
    setting: Setting
    settings: int


def run(
    program: str, link: Link, *words: object, prefix: Sequence[str] = WRAP, number: int = 0
) -> Run:
    name = re.sub(r"\W+", "-", f"{program} {link} {words} {number}")
    path, module = FOLDER / f"{name}.json", f"benchmarks.pace.{program}"
    command = [*prefix, sys.executable, "-m", module, str(path), *map(str, words)]
    result, said = launch(command, link, path)
    seconds, last = result["seconds"], ["", *re.findall(r"dict\((.*?)\)", said)][-1]
    whole, late = (
        result["bare_s"] * len(it) / sum(it) for it in (seconds, seconds[len(seconds) // 2 :])
    )
    options = {key: literal_eval(value) for key, value in re.findall(r"(\w+)=([^,]+)", last)}
    return Run(whole, late, seconds[0], Setting(**options), said.count("To repeat this run"))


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
    def sending_s(self) -> float:
        """The least time in which the link carries the model."""
        return self.millions * (32 if self.dtype == "float32" else 16) / self.link.rate_mbit

    def wrapped(self, *words: object, number: int = 0) -> Run:
        return run("train", *self, *words, number=number)

    def of_peer(self, peer: str, period: int, **options: Any) -> float:
        """The share of computing in the second period."""
        words = "--peer", peer, "--options", json.dumps({"period": period, **options})
        return run("train", *self._replace(steps=2 * period), *words, prefix=()).late


ROWS = (
    Row(Link(1000), 160, 124, "float32", 0.25),
    Row(Link(10_000), 160, 124, "float32", 0.25),
    Row(Link(1000), 96, 500, "bfloat16", 1),
    Row(DISTANT, 160, 20, "float32", 0.25),
)
