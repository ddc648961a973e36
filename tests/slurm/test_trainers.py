"""Trainers that Slurm requeues between two rounds, while their workers are at different steps."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from slurm.cluster import submit
from support.pages import ROOT

PYTHON, PROGRAM = ROOT / ".venv-frameworks/bin/python", Path(__file__).with_name("trainers.py")
LIMIT_S = 300


@pytest.mark.limit_s(2 * LIMIT_S)
@pytest.mark.parametrize(
    ("framework", "command"),
    [("lightning", ["scancel", "--signal=USR1"]), ("transformers", ["scontrol", "requeue"])],
)
def test_a_requeued_trainer_continues_to_the_same_bits(slurm, tmp_path, framework, command):
    script = (
        "#!/bin/bash\n#SBATCH --nodes=2 --ntasks=2 --requeue --open-mode=append\n"
        f"srun --mpi=pmix {PYTHON} {PROGRAM} {framework}\n"
    )
    batch = submit(slurm, tmp_path, script, "openmpi")
    batch.wait_for(r"rank \d trains", times=2, timeout_s=LIMIT_S)
    assert slurm.run([*command, str(batch.number)], timeout_s=30).returncode == 0
    batch.wait_for("same bits", times=2, timeout_s=LIMIT_S)
    end = batch.ends()
    assert (end["JobState"], end["Restarts"]) == ("COMPLETED", "1"), batch.output()
    first, second = re.findall(r"resumed after step (\d+), same bits: True", batch.output())
    assert 10 <= int(first) == int(second) < 900
