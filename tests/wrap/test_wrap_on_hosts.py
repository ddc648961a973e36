"""``localsgd run --wrap`` on two hosts."""

from __future__ import annotations

import pytest

from integration.on_hosts import hosts_up, interpreter
from support.watchdog import JOB_S
from testbed.enter import AGENT
from testbed.launch import settings

pytestmark = pytest.mark.ci

SSH = {"PRTE_MCA_plm_ssh_agent": AGENT, "HYDRA_LAUNCHER": "ssh", "HYDRA_LAUNCHER_EXEC": AGENT}

# As torch.distributed does, the other ranks connect to rank 0.
PROGRAM = """
import os, socket, sys, time
address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
if os.environ["RANK"] == "0":
    with socket.create_server(address) as server:
        server.accept(), server.accept()
else:
    while socket.socket().connect_ex(address):
        time.sleep(0.05)
names = "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK"
is_wrapped = any(type(it).__module__ == "sitecustomize" for it in sys.meta_path)
os.write(1, f"{' '.join(map(os.getenv, names))} {is_wrapped}\\n".encode())
"""


@pytest.mark.long
@pytest.mark.parametrize(("library", "by_shell"), [("openmpi", True), ("mpich", False)])
def test_every_rank_is_wrapped_and_has_the_variables_of_torchrun(tmp_path, library, by_shell):
    (script := tmp_path / "train.py").write_text(PROGRAM)
    python = interpreter(library)
    command = ["sh", "-c", f"{python} {script}"] if by_shell else [str(script)]
    words = [python, "-m", "localsgd.cli", "run", "--wrap", "--hosts", "h0:2,h1:1", *command]
    with hosts_up([2, 1]) as hosts:
        ended = hosts.run_on(0, words, timeout_s=JOB_S, env={**settings(library), **SSH})
    assert ended.returncode == 0, ended.stderr
    lines = sorted(ended.stdout.splitlines())
    assert lines == ["0 3 0 2 0 True", "1 3 1 2 0 True", "2 3 0 1 1 True"]


NODE_RANKS = """
import os
names = "RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE"
os.write(1, f"{' '.join(map(os.getenv, names))}\\n".encode())
"""


@pytest.mark.long
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
@pytest.mark.parametrize("listed", ["h0,h0,h1,h1", "h1,h0,h1,h0", "h0,h1"])
def test_the_node_rank_is_the_number_of_the_host(tmp_path, library, listed):
    (script := tmp_path / "train.py").write_text(NODE_RANKS)
    run = [interpreter(library), "-m", "localsgd.cli", "run", "--wrap"]
    words = [*run, "-n", "4", "--hosts", listed, str(script)]
    with hosts_up([2, 2]) as hosts:
        ended = hosts.run_on(0, words, timeout_s=JOB_S, env={**settings(library), **SSH})
    assert ended.returncode == 0, ended.stderr
    lines = sorted(ended.stdout.splitlines())
    assert lines == ["0 0 2 0 2", "1 1 2 0 2", "2 0 2 1 2", "3 1 2 1 2"]
