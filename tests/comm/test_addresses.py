"""Where workers listen: by default only where others connect, or as the environment says."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest

from integration.on_hosts import hosts_up, interpreter
from localsgd.averagers.decoupled import DOOR
from localsgd.comm.machine.addresses import LISTEN, PORTS, listen, listening_address, own_addresses

pytestmark = pytest.mark.main


def test_workers_of_one_machine_listen_on_loopback_unless_others_may_join() -> None:
    assert listening_address([], anyone=False) == "127.0.0.1"
    assert listening_address(own_addresses(), anyone=False) == "127.0.0.1"
    assert listening_address([], anyone=True) == ""


@pytest.mark.parametrize(
    ("wanted", "address"),
    [
        ("lo", "127.0.0.1"),
        ("127.0.0.1", "127.0.0.1"),
        ("127.0.0.0/8", "127.0.0.1"),
        ("0.0.0.0", ""),
    ],
)
def test_an_interface_an_address_or_a_network_can_be_chosen(
    monkeypatch: pytest.MonkeyPatch, wanted: str, address: str
) -> None:
    monkeypatch.setenv(LISTEN, wanted)
    assert listening_address([], anyone=True) == address


@pytest.mark.parametrize(
    ("wanted", "words"),
    [
        ("203.0.113.7", "must be an interface, .* got '203.0.113.7' on a host with lo 127.0.0.1"),
        ("eth99", "must be an interface"),
        ("127.0.0.1", "must be an address that other hosts reach, got '127.0.0.1'"),
    ],
)
def test_an_address_that_nobody_can_reach_is_refused(
    monkeypatch: pytest.MonkeyPatch, wanted: str, words: str
) -> None:
    monkeypatch.setenv(LISTEN, wanted)
    with pytest.raises(ValueError, match=words):
        listening_address(["203.0.113.8"], anyone=False)


def test_workers_take_the_free_ports_of_a_range_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    with ExitStack() as opened:
        # Two neighbors that are free now; the second may be in use by anything else.
        first = listen("127.0.0.1")
        port = first.getsockname()[1]
        first.close()
        monkeypatch.setenv(PORTS, f"{port}-{port}")
        assert opened.enter_context(listen("127.0.0.1")).getsockname()[1] == port
        with pytest.raises(ValueError, match=f"a free port for every worker.*got '{port}-{port}'"):
            listen("127.0.0.1")
        monkeypatch.setenv(PORTS, f"{port}:{min(port + 50, 65535)}")
        assert port < opened.enter_context(listen("127.0.0.1")).getsockname()[1] <= port + 50


@pytest.mark.parametrize("wanted", ["50099-50000", "0", "70000", "many"])
def test_a_wrong_range_of_ports_is_refused(monkeypatch: pytest.MonkeyPatch, wanted: str) -> None:
    monkeypatch.setenv(PORTS, wanted)
    with pytest.raises(ValueError, match="must be a range of ports such as 50000-50099"):
        listen("127.0.0.1")


PROGRAM = """
import socket, struct
import numpy as np
from localsgd import Arena, DecoupledDiLoCo, optim, world
comm = world()
params = Arena({"w": np.zeros(5)}, comm)
training = DecoupledDiLoCo(optim.SGD(params, lr=0.1), 4, 1)
for step in range(20):
    params.grad.flat[:] = params.flat - comm.rank
    training.step()
sockets = [line.split() for line in open("/proc/self/net/tcp")][1:]
ours = [line[1].split(":") for line in sockets if line[3] == "0A" and line[1].endswith(":C418")]
address = [socket.inet_ntoa(struct.pack("<I", int(address, 16))) for address, _ in ours]
training.flush()
found = comm.collect([address, params.flat.tolist()])
if comm.rank == 0:
    print(found[0][1] == found[1][1], found[0][0], found[1][0])
"""


@pytest.mark.long
def test_workers_of_two_hosts_train_on_the_chosen_port_with_tls(tmp_path: Path) -> None:
    """Port 50200 is C418. They listen only on the interface between the hosts, also for joiners."""
    script = tmp_path / "job.py"
    script.write_text(PROGRAM)
    with hosts_up([1, 1]) as hosts:
        ended = hosts.run(
            [interpreter("openmpi"), str(script)],
            timeout_s=60,
            env={"LOCALSGD_TLS": "1", PORTS: "50200", DOOR: str(tmp_path / "door")},
        )
    assert ended.stdout == "True ['10.77.0.1'] ['10.77.0.2']\n", ended
