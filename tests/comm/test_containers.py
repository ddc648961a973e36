"""Ranks of one machine that each have their own namespaces, as in containers."""

from __future__ import annotations

import sys

import pytest

from cli.jobs import run
from integration.on_hosts import not_run
from localsgd.comm.groups.placement import Placement
from support.watchdog import run_program

# Open MPI's own shared memory needs common namespaces, too.
OVER_TCP = {
    "OMPI_MCA_pml": "ob1",
    "OMPI_MCA_btl": "self,tcp",
    "OMPI_MCA_btl_tcp_if_include": "lo",
    "LOCALSGD_DEADLINE_S": "60",
}
PROCESSES = ("--pid", "--fork", "--mount-proc")
USERS = ("--user", "--map-root-user")
PROGRAM = """
import os, socket, sys
import numpy as np
import localsgd

if "rename" in sys.argv:
    socket.sethostname(f"container-{os.getpid()}")
try:
    comm = localsgd.world()
except ValueError as error:
    result = str(error)
else:
    weights = np.full(3, 10.0 * (comm.rank + 1))
    localsgd.PeriodicModelAverager(period=4).average_parameters([weights])
    result = f"{comm.topology}: {weights[0]}"
os.write(1, f"{result}\\n".encode())
"""


def in_namespaces(options, hosts, *arguments):
    """What both ranks print, and the job's errors."""
    trial = run_program(["unshare", *options, "true"])
    if trial.returncode != 0:
        not_run(f"there are no namespaces ({trial.stderr.strip()})")
    rank = ["unshare", *options, sys.executable, "-c", PROGRAM, *arguments]
    ended = run("run", "-n", "2", "--", *rank, environment={**OVER_TCP, "LOCALSGD_HOSTS": hosts})
    assert ended.returncode == 0, ended.stderr
    first, second = ended.stdout.splitlines()
    assert first == second
    return first, ended.stderr


@pytest.mark.long
def test_a_given_host_with_two_process_namespaces_is_refused_on_all_ranks():
    """Both ranks are process 1, so each would map its own memory and wait for the other there."""
    said, _ = in_namespaces(PROCESSES, "2")
    assert "got the hosts 2 (from LOCALSGD_HOSTS" in said and "ranks 0 and 1 run" in said
    assert "Remove that setting" in said and "--sharens" in said


@pytest.mark.long
@pytest.mark.parametrize("hosts", ["", "1+1"])
def test_ranks_with_their_own_process_namespaces_train_as_two_hosts(hosts):
    assert in_namespaces(PROCESSES, hosts)[0] == "1+1: 15.0"


@pytest.mark.long
def test_a_given_host_may_have_several_names():
    assert in_namespaces(["--uts"], "2", "rename")[0] == "2: 15.0"


@pytest.mark.long
@pytest.mark.parametrize("hosts", ["", "2"])
def test_ranks_in_rootless_containers_train_as_two_hosts_and_get_advice(hosts):
    said, errors = in_namespaces(USERS, hosts)
    assert said == "1+1: 15.0"
    assert errors.count("each rank is treated as its own host") == 1
    assert "rootless Apptainer" in errors and "--sharens" in errors


def test_a_replacement_joins_a_given_host_only_if_it_can_share_memory_there():
    here, elsewhere = "a boot-1 pid:[1]", "b boot-2 pid:[1]"
    placement = Placement(("0", "0", "1"), True, identities=(here, here, elsewhere))
    without_rank_1 = placement.without_others([0, 2])
    assert str(without_rank_1.with_one(here).topology) == "0,2/1"
    assert str(without_rank_1.with_one(elsewhere).topology) == "1+1+1"
    # No rank of that host is left, so any machine can take its place.
    assert placement.without_others([0, 1]).with_one(here).names == ("0", "0", "1")
