"""The ranks of a job share its cores, which may be few of the machine's."""

import os
import sys

import pytest

from localsgd.comm.machine import cores
from support.watchdog import run_program

pytestmark = pytest.mark.main


@pytest.mark.parametrize(
    ("allowed", "of_launcher", "quota", "threads"),
    [(8, 8, 64, 2), (8, 32, 64, 8), (64, 64, 12, 3), (8, 32, 2, 1)],
    ids=["job of Slurm", "bound ranks", "container", "both"],
)
def test_four_ranks_divide_what_the_job_has(monkeypatch, allowed, of_launcher, quota, threads):
    monkeypatch.setattr(cores, "_cores_of", lambda _: allowed)
    monkeypatch.setattr(cores, "_cores_of_launcher", lambda: of_launcher)
    monkeypatch.setattr(cores, "_quota", lambda: quota)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "4")
    assert cores.thread_count() == threads


@pytest.mark.parametrize(
    ("entry", "files", "quota"),
    [
        ("0::/pod/job", {"pod/job/cpu.max": "max 100000", "pod/cpu.max": "250000 100000"}, 3),
        ("3:cpu,cpuacct:/x", {"cpu/cpu.cfs_quota_us": "800\n", "cpu/cpu.cfs_period_us": "100"}, 8),
        ("3:cpu,cpuacct:/x", {"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100"}, 64),
    ],
)
def test_the_quota_is_the_least_of_all_control_groups(tmp_path, monkeypatch, entry, files, quota):
    monkeypatch.setattr(cores, "_MACHINE", 64)
    for name, text in {**files, "entries": entry}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert cores._quota(tmp_path / "entries", tmp_path) == quota


def test_the_launcher_is_found_through_a_script_that_is_bound_as_its_rank():
    own = os.sched_getaffinity(0)
    code = (
        f"import {cores.__name__} as cores; print(cores._cores_of(0), cores._cores_of_launcher())"
    )
    script = ["taskset", "-c", str(min(own)), "sh", "-c", f'"$0" -c "{code}"; true', sys.executable]
    ended = run_program(script, env={**os.environ, "LOCAL_WORLD_SIZE": "2"})
    assert ended.stdout == f"1 {len(own)}\n"
