"""A fine-tuning on two hosts with different speeds, whose disks are lost in turn."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from integration.on_hosts import hosts_up
from testbed.enter import AGENT, TEMPORARY

pytestmark = [pytest.mark.long, pytest.mark.limit_s(300)]

# Start 0: the second host is switched off, and loses its disk. Start 1: it answers again, and the
# first is killed. Start 2: the first is killed, and loses its disk.
PROGRAM = """
import os, shutil, sys, time
from pathlib import Path
import torch
from localsgd.torch import AutoSGD, Checkpoints, ShardSampler, every, world

comm, start = world(), int(os.environ["LOCALSGD_RESTART"])
folder, off = Path(sys.argv[1], "disk/saved"), Path(sys.argv[1], "off")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4).requires_grad_(False), torch.nn.Linear(4, 1))
x = torch.randn(4_096, 4)
y = model[0](x).sum(1, keepdim=True)
inner = torch.optim.AdamW(model[1].parameters(), lr=0.03, weight_decay=0)
optimizer = AutoSGD(inner, model=model, settings={0: dict(period=4, bits=8)})
sampler = ShardSampler(len(x), 8, seed=0, by_speed=True)
parts = {"model": model, "optimizer": optimizer, "sampler": sampler}
loss = lambda rows: (model(x[rows]) - y[rows]).square().mean()
with optimizer, Checkpoints(folder, parts, when=every(30)) as saves:
    step = saves.load()
    if comm.rank == 0:
        print(f"start {start}: {comm.size} ranks at {step}, loss {loss(...):.6f}", flush=True)
    for rows in sampler:
        time.sleep(0.001 * len(rows) * (1 + 2 * comm.rank))  # the second host is slower
        optimizer.zero_grad()
        loss(torch.as_tensor(rows)).backward()
        optimizer.step()
        saves.after(optimizer.steps)
        if start < 3 and optimizer.steps == 30 * start + 35:
            saves.wait()
            if comm.rank == (start == 0):
                off.touch() if start == 0 else off.unlink(missing_ok=True)
                if start != 1:
                    shutil.rmtree(folder)
                os.kill(os.getpid(), 9)
            comm.barrier()
        if optimizer.steps == 200:
            break
if comm.rank == 0:
    print(f"ends with loss {loss(...):.6f}, and {len(rows)} of 16 samples")
"""
# While the host is switched off, logins fail, and open connections end.
SWITCHED_AGENT = f"""#!/bin/sh
[ -e {{off}} ] && exit 255
while IFS= read -r line || [ "$line" ]; do
    [ -e {{off}} ] && exit
    printf '%s\\n' "$line"
done | {AGENT} "$@"
"""


def test_a_job_survives_the_loss_of_either_disk_and_uses_a_host_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("LOCALSGD_LISTEN", raising=False)
    (tmp_path / "disk").mkdir()
    (script := tmp_path / "train.py").write_text(PROGRAM)
    (agent := tmp_path / "agent").write_text(SWITCHED_AGENT.format(off=tmp_path / "off"))
    agent.chmod(0o755)
    command = [sys.executable, "-m", "localsgd.cli", "run", "--hosts", "h0,h1", "--restarts", "3"]
    command += ["--min-hosts", "1", "--host-deadline-s", "5", str(script), str(tmp_path)]
    with hosts_up([1, 1]) as hosts:
        mount = ["mount", "-t", "tmpfs", "tmpfs", str(tmp_path / "disk")]
        hosts.run_on(1, mount, timeout_s=20).check_returncode()
        variables = {"PRTE_MCA_plm_ssh_agent": str(agent), "TMPDIR": TEMPORARY}
        ended = hosts.run_on(0, command, timeout_s=280, env=variables)
    output = ended.stdout + ended.stderr
    assert ended.returncode == 0, output
    starts = re.findall(r"start \d: (\d) ranks at (\w+)", output)
    assert starts == [("2", "None"), ("1", "30"), ("2", "60"), ("2", "90")], output
    assert re.findall(r"no host has the file of rank (\d) of step (\d+)", output) == [
        ("1", "30"),
        ("0", "90"),
    ]
    assert output.count("h1 answers again") == 1
    first, *resumed, last = map(float, re.findall(r"loss ([\d.]+)", output))
    assert max(resumed) < first / 2 and last < first / 100, output
    assert int(re.findall(r"and (\d+) of 16 samples", output)[0]) > 8, output
