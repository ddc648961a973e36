"""``localsgd wrap srun``: Slurm's daemons start the ranks, which are not below the command."""

import subprocess

import pytest

from slurm.cluster import submit
from support.pages import ROOT
from support.wrapped_jobs import PROGRAMS, assert_no_fallback

BIN, LIMIT_S = ROOT / ".venv-frameworks/bin", 300
# As scripts for Slurm do it. wrap must find the interface, and that the nodes are two hosts.
SCRIPT = """#!/bin/bash
#SBATCH --nodes=2 --ntasks=2
export MASTER_ADDR=$(scontrol show hostnames | head -n 1) MASTER_PORT=29500 WORLD_SIZE=2
{prefix} srun sh -c 'RANK=$SLURM_PROCID {python} {program} 4'
"""
PREFIXES = {
    "ddp": "GLOO_SOCKET_IFNAME=eth0",
    "synchronous": f"{BIN}/localsgd wrap --settings {{}}",
    "local": f"LOCALSGD_SLOW_LINK=1 {BIN}/localsgd wrap --local-steps",
}
# The tests' own Python has no torch.
COMPARE = """
import sys
from support.wrapped_jobs import assert_like_ddp, results_in
assert_like_ddp(*(results_in(folder, "") for folder in sys.argv[1:]))
"""


@pytest.mark.limit_s(4 * LIMIT_S)
def test_a_program_gives_the_weights_of_ddp_and_learns_in_local_steps(slurm, tmp_path):
    program = PROGRAMS / "own_loop_resumes.py"
    for mode, prefix in PREFIXES.items():
        (tmp_path / mode).mkdir()
        script = SCRIPT.format(prefix=prefix, python=BIN / "python", program=program)
        batch = submit(slurm, tmp_path / mode, script, "openmpi")
        assert batch.ends(timeout_s=LIMIT_S)["JobState"] == "COMPLETED", batch.output()
        assert batch.count("for 2 workers on 2 hosts") == (mode != "ddp"), batch.output()
        assert batch.count("not wrapped|nothing was wrapped") == 0, batch.output()
        assert_no_fallback(batch.output())
    folders = [tmp_path / mode for mode in PREFIXES]
    subprocess.run([BIN / "python", "-c", COMPARE, *folders], cwd=PROGRAMS.parent, check=True)
