"""A batch system gives each host its own GPUs, which the launcher must not overwrite."""

from __future__ import annotations

from pathlib import Path

import pytest

from integration.on_hosts import hosts_up, interpreter
from support.watchdog import JOB_S
from testbed.enter import AGENT

# Starts a command on a host, as Slurm does: with that host's GPUs.
BATCH_AGENT = f"""#!/bin/sh
while [ "${{1#-}}" != "$1" ]; do shift; done
host=$1
shift
exec {AGENT} $host "export CUDA_VISIBLE_DEVICES=4,5;" "$@"
"""


@pytest.mark.long
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_each_host_of_a_batch_job_keeps_its_own_gpus(library):
    launcher = str(Path(interpreter(library)).with_name("localsgd"))
    # The hosts have their own /tmp.
    agent, show = "/dev/shm/batch", "echo $(hostname) $CUDA_VISIBLE_DEVICES $RUN_LR"
    variables = {"CUDA_VISIBLE_DEVICES": "0,1", "RUN_LR": "0.1", "LSB_DJOB_HOSTFILE": "/dev/null"}
    variables.update(PRTE_MCA_plm_ssh_agent=agent, HYDRA_LAUNCHER="ssh", HYDRA_LAUNCHER_EXEC=agent)
    start = ["sh", "-c", f'echo "$0" > {agent} && chmod +x {agent} && exec "$@"', BATCH_AGENT]
    run = [launcher, "run", "-n", "2", "--hosts", "h0:1,h1:1", "--", "sh", "-c", show]
    with hosts_up([1, 1]) as hosts:
        job = hosts.run_on(0, [*start, *run], timeout_s=JOB_S, env=variables)
    assert sorted(job.stdout.splitlines()) == ["h0 0,1 0.1", "h1 4,5 0.1"], job.stderr
