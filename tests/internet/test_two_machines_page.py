"""docs/two-machines.md on hosts with separate folders: in a LAN, and over WireGuard with a kill."""

from __future__ import annotations

import re
import shlex
import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from internet.places import joined_by_vpn, places, typed
from pages import ROOT, blocks, commands
from testbed.internet import RENTED, shell

PAGE = ROOT / "docs/two-machines.md"
IN_LAN = [line for line in commands(PAGE) if line.startswith("localsgd wrap")]
OVER_VPN = [line.replace("192.168.1.5", "10.8.0.1") for line in IN_LAN]
# As on Debian and Ubuntu, a host's name means loopback, where gloo would listen by itself.
JOIN_LAN = """
ip addr flush dev eth0; ip addr add $ADDRESS/24 dev eth0
mount -t tmpfs tmpfs /run
printf '127.0.0.1 localhost\\n127.0.1.1 %s\\n' $(hostname) > /run/hosts
mount --bind /run/hosts /etc/hosts
[ ! -e /etc/resolv.conf ] || mount --bind /dev/null /etc/resolv.conf
"""
KILL = "job=$(cat $FOLDER/../pid-1); kill -KILL $job $(cat /proc/$job/task/*/children)"


@pytest.fixture
def folders(tmp_path):
    """A folder for each machine, with only the program."""
    found = [tmp_path / "first", tmp_path / "second"]
    for folder in found:
        (folder / "examples").mkdir(parents=True)
        shutil.copy(ROOT / "examples/plain_ddp.py", folder / "examples")
    return found


def run_both(hosts, folders, lines, meanwhile=lambda jobs: None):
    """Runs each machine's line in its folder; returns the exit codes and all that each printed."""

    def run(host):
        script = f"cd {folders[host]}; echo $$ > ../pid-{host}; exec {lines[host]} 2>&1"
        return typed(hosts, host, f"bash -c {shlex.quote(script)}")

    with ThreadPoolExecutor() as pool:
        jobs = [pool.submit(run, host) for host in range(2)]
        meanwhile(jobs)
    return [job.result().returncode for job in jobs], [job.result().stdout for job in jobs]


def assert_printed(shown, printed):
    """The page's lines come in its order, but for numbers, the chosen setting, and each `…`."""
    patterns = []
    for line in shown.splitlines():
        line = re.sub(r"(?<=workers use ).*|(?<=in the end with ).*?(?=\. This)", "…", line)
        parts = re.split(r"…|\d[\d.,]*(?: (?:[mµ]?s|[kMG]B)\b)?", line)
        patterns.append(".*".join(map(re.escape, parts)))
    remaining = iter(printed.splitlines())
    for pattern in patterns:
        assert any(re.fullmatch(pattern, line) for line in remaining), f"{pattern}\n{printed}"


def assert_model_is_saved(folders):
    """It has learned the task, and the second machine has written nothing."""
    layers = nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10)
    model = nn.Sequential(*layers)
    model.load_state_dict(torch.load(folders[0] / "model.pt"))
    inputs = torch.randn(4096, 64, generator=torch.Generator().manual_seed(1))
    assert (model(inputs).argmax(1) == inputs[:, :10].abs().argmax(1)).float().mean() > 0.9
    assert [path.name for path in folders[1].iterdir()] == ["examples"]


def test_the_commands_for_a_lan_save_a_trained_model(folders):
    with places(2, rate_gbit=0.1, burst_bytes=16_384) as hosts:
        for host, address in enumerate(["192.168.1.5", "192.168.1.6"]):
            shell(hosts, host, JOIN_LAN, {"ADDRESS": address})
        codes, printed = run_both(hosts, folders, IN_LAN)
    assert codes == [0, 0], printed
    assert_printed(blocks(PAGE, "text")[0], printed[0])
    assert_model_is_saved(folders)


def test_a_run_over_the_vpn_resumes_from_the_first_disk_after_a_kill(folders):
    checkpoint = folders[0] / "checkpoint.pt"

    def kill_second(jobs):
        while not checkpoint.exists() and not any(job.done() for job in jobs):
            time.sleep(0.01)
        assert checkpoint.exists(), [job.result().stdout for job in jobs]
        shell(hosts, RENTED, KILL, {"FOLDER": str(folders[1])})

    with joined_by_vpn() as hosts:
        codes, printed = run_both(hosts, folders, OVER_VPN, kill_second)
        assert all(codes) and not (folders[0] / "model.pt").exists(), printed
        assert "rank 1 does not answer: it was killed" in printed[0]
        step = torch.load(checkpoint)["step"]
        codes, printed = run_both(hosts, folders, OVER_VPN)
    assert codes == [0, 0], printed
    assert_printed(blocks(PAGE, "text")[1], printed[0])
    assert f"AutoSGD took {300 - step} steps" in printed[0]
    assert f"rank 1 resumes after step {step}" in printed[1]
    assert_model_is_saved(folders)
