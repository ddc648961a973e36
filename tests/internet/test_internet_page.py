"""docs/internet.md over a real WireGuard tunnel: one host behind NAT, 50 Mbit/s and 40 ms."""

from __future__ import annotations

import re
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from integration.on_hosts import interpreter
from internet.places import LEARNED, TRAINING, joined_by_vpn, on_both, typed
from support.pages import ROOT, commands
from testbed.internet import DESKTOP, interrupt

PAGE = ROOT / "docs/internet.md"
INFO, RUN = (
    next(line for line in commands(PAGE) if line.startswith(start))
    for start in ("localsgd info", "localsgd run")
)
TORCHRUN = "torchrun --nnodes 2 --node-rank $NODE --master-addr 10.8.0.1 train.py"
NODES = [{"NODE": "0"}, {"NODE": "1"}]
UNTIL_TOLD = """import os, time
    open(f"training-{os.getpid()}", "w").close()
    while not any(comm.collect(os.path.exists("enough"))):
        train(5)
        time.sleep(0.2)
"""


@pytest.fixture(scope="module")
def machines():
    with joined_by_vpn() as hosts:
        yield hosts


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text((ROOT / "tests/support/regression.py").read_text())
    return tmp_path


def test_info_shows_the_link(machines):
    shown = typed(machines, DESKTOP, INFO)
    assert shown.returncode == 0, shown.stderr
    link = r"(\S+) \(wg0\) to (\S+) \(wg0\) +([\d.]+) ms +([\d.]+) Mbit/s +1420"
    links = re.findall(link, shown.stdout)
    assert [it[:2] for it in links] == re.findall(
        link.replace(r"([\d.]+)", r"\S+"), PAGE.read_text()
    )
    # A busy machine only makes the link slower. After a pause, it lets 4 Mbit pass at once.
    assert all(float(ping) >= 40 and 0 < float(rate) < 55 for _, _, ping, rate in links)
    assert "Versions and paths are the same" in shown.stdout


def test_both_commands_train_and_survive_20_seconds_without_the_tunnel(machines, folder):
    (folder / "train.py").write_text(TRAINING.replace("# meanwhile", UNTIL_TOLD))
    with ThreadPoolExecutor() as pool:
        jobs = (
            pool.submit(typed, machines, DESKTOP, RUN),
            pool.submit(on_both, machines, TORCHRUN, NODES),
        )
        while len([*folder.glob("training-*")]) < 4 and not any(job.done() for job in jobs):
            time.sleep(0.1)
        interrupt(machines, 20.0)
        # Until the launcher would have given the host up.
        time.sleep(17.0)
        (folder / "enough").touch()
    with_mpi, (with_torchrun, second) = (job.result() for job in jobs)
    assert second.returncode == 0, second.stderr
    for ended in (with_mpi, with_torchrun):
        assert (ended.returncode, ended.stdout.strip()) == (0, LEARNED), ended.stderr


@pytest.mark.parametrize(("given", "found"), [({}, "Socket"), ({"NCCL_IB_HCA": "mine"}, "None")])
def test_nccl_keeps_to_the_tunnel_unless_the_user_has_chosen(machines, folder, given, found):
    (folder / "train.py").write_text("import os\nprint(os.getenv('NCCL_NET'))")
    assert typed(machines, DESKTOP, RUN, **given).stdout.split() == [found] * 2


def test_mpich_finds_the_tunnel_from_a_name_of_ssh_and_one_that_means_loopback(machines):
    ended = typed(
        machines, DESKTOP, "localsgd run --hosts h0,bob@rented train.py", interpreter("mpich")
    )
    assert ended.stdout == "2 workers on hosts 1+1: [1. 2. 3.]\n", ended.stderr


def test_torchrun_with_a_rendezvous_needs_each_hosts_address(machines, folder):
    (folder / "train.py").write_text(TRAINING)
    line = (
        "torchrun --nnodes 2 --rdzv-backend c10d --rdzv-endpoint 10.8.0.1:29400 "
        "--rdzv-conf is_host=$FIRST --local-addr $OWN train.py"
    )
    own = [{"FIRST": "1", "OWN": "10.8.0.1"}, {"FIRST": "0", "OWN": "10.8.0.2"}]
    ended = on_both(machines, line, own)
    assert "".join(it.stdout for it in ended).strip() == LEARNED, ended
