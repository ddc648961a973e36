"""Frameworks need no connection but those of MPI, and their errors are shown under mpirun."""

from __future__ import annotations

import sys

from internet.places import places, typed

PROGRAM = """
import ctypes, fcntl, socket, struct
from functools import partial
import psutil, torch
from localsgd.frameworks.accelerate import LocalSGDAccelerator
from localsgd.torch import LocalSGD, world

# From here on, each rank has a network with only its own loopback.
world().barrier()
assert ctypes.CDLL(None).unshare(0x40000000) == 0
fcntl.ioctl(socket.socket(), 0x8914, struct.pack("16sH14x", b"lo", 1))

accelerator = LocalSGDAccelerator(partial(LocalSGD, period=2), cpu=True)
model = torch.nn.Linear(1, 1)
model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
for step in range(4):
    accelerator.backward(model(torch.ones(2, 1) * world().rank).sum())
    optimizer.step()
    optimizer.zero_grad()
accelerator.flush()
assert len(accelerator.gather(model.weight.detach()).unique()) == 1
sockets = psutil.Process().net_connections("tcp")
ports = world().collect([it.laddr.port for it in sockets if it.status == "LISTEN"])
if world().rank == 1:
    raise KeyError(f"trained with ports {ports}")
torch.distributed.barrier()
"""


def test_a_framework_trains_without_a_network_and_its_error_is_shown(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(PROGRAM)
    line = f"mpirun --allow-run-as-root --oversubscribe -n 2 {sys.executable} train.py"
    with places(1) as hosts:
        ended = typed(hosts, 0, line, LOCALSGD_PORTS="50200-50299")
    assert ended.returncode != 0
    assert "KeyError: 'trained with ports [[50200], []]'" in ended.stderr, ended.stderr
