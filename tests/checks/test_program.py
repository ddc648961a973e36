"""Hosts that run different copies of the program's own modules."""

from __future__ import annotations

from pathlib import Path

from cli.jobs import run

PROGRAM = """
import os, sys
import numpy as np
import localsgd

comm = localsgd.world()
os.chdir(os.path.join(os.path.dirname(__file__), f"disk{comm.rank}"))
sys.path[:0] = [os.getcwd(), os.path.abspath("env/site-packages")]
import objective, same, installed
if comm.rank:
    import extra
for _ in range(2):
    params = localsgd.Arena({"w": np.zeros(3)})
    localsgd.DiLoCo(localsgd.optim.SGD(params, lr=0.1), period=2).step()
"""


def test_a_module_that_differs_is_named_once(tmp_path: Path) -> None:
    """Not so installed packages, other line ends, and modules that only some ranks import."""
    for rank, end in enumerate(["\n", "\r\n"]):
        disk = tmp_path / f"disk{rank}"
        (disk / "env/site-packages").mkdir(parents=True)
        for name in ("objective", "extra", "env/site-packages/installed"):
            (disk / f"{name}.py").write_text(f"TARGET = {rank}")
        (disk / "same.py").write_bytes(f"TARGET = 1{end}".encode())
    (tmp_path / "train.py").write_text(PROGRAM)
    ended = run("run", "-n", "2", "--layout", "1+1", str(tmp_path / "train.py"))
    assert ended.returncode == 0, ended.stderr
    assert [line for line in ended.stderr.splitlines() if "copies" in line] == [
        "localsgd: the hosts run different copies of objective.py: that of rank 0 differs from "
        "that of rank 1. Did you copy your last change?"
    ]
