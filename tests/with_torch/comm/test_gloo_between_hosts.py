"""gloo connects hosts whose names resolve to a loopback address, as on Debian and Ubuntu."""

from __future__ import annotations

import sys

import pytest

from integration.on_hosts import hosts_up
from support.watchdog import JOB_S

PROGRAM = """
import os, socket
import torch.distributed as dist
import localsgd.torch as ours

assert ours.world().size == 2 and socket.gethostname() in ("h0", "h1")
socket.sethostname("localhost")
for backend in ("gloo", "cuda:gloo"):
    del os.environ["GLOO_SOCKET_IFNAME"]
    dist.init_process_group(backend, init_method="localsgd://")
    if backend != "gloo":
        del os.environ["GLOO_SOCKET_IFNAME"]
    comm = ours.communicator(dist.group.WORLD)
    assert comm.collect(comm.rank) == [0, 1]
    ours.world().barrier()
    dist.destroy_process_group()
"""


@pytest.mark.long
def test_groups_of_torch_and_the_one_beside_nccl_use_the_network_between_the_hosts():
    with hosts_up([1, 1]) as hosts:
        job = hosts.run([sys.executable, "-c", PROGRAM], timeout_s=JOB_S)
    assert job.returncode == 0, job.stderr
