"""Unchanged programs with DeepSpeed's ZeRO under ``wrap --shard-per-host``."""

import sys

import pytest

from sharded_jobs import MODES, assert_close, assert_learns, figures

STAGES = "zero1", "zero2", "zero3"


@pytest.mark.limit_s(1200)
def test_each_stage_equals_the_plain_run_learns_in_local_steps_and_resumes(tmp_path, monkeypatch):
    def run(folder, mode, *names, **variables):
        return figures(tmp_path / folder, mode, *names, imports=["deepspeed"], **variables)

    monkeypatch.setenv("DS_ACCELERATOR", "cpu")
    monkeypatch.setenv("PYTHONPATH", f"{sys.prefix}/deepspeed", prepend=":")
    plain, exact, local = (run(it, it, *STAGES[: 1 if it == "plain" else 3]) for it in MODES)
    for name in STAGES:
        for of_host in exact:
            assert_close(of_host[name], plain[0]["zero1"])
        assert_learns(local[0][name], plain[0]["zero1"])
    resumed = run("local", "exact", "zero2", "zero3", STEPS="9")
    for host in range(2):
        # With separate disks each host loads its own model, and with one folder the first one's.
        assert resumed[host]["zero2"]["loaded"].equal(local[host]["zero2"]["weights"])
        assert resumed[host]["zero3"]["loaded"].equal(local[0]["zero3"]["weights"])
    assert resumed[0]["zero2"]["weights"].equal(resumed[1]["zero2"]["weights"])
