"""The testbed itself: its links keep their rate, and nothing of it outlives its owner."""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from integration.on_hosts import ROOT, hosts_up
from localsgd.cli.processes import open_pidfd
from support.watchdog import JOB_S, WAIT_S
from testbed import Hosts

# Sends 8 MB from h0 to h1 and says how long it took.
_RECEIVE = """
import socket, time
with socket.create_server(("h1", 5000)) as server:
    print("ready", flush=True)
    wire, _ = server.accept()
    begin, left = time.monotonic(), 8_000_000
    while left:
        left -= len(wire.recv(1 << 20))
    print(time.monotonic() - begin)
"""
_SEND = """
import socket
socket.create_connection(("h1", 5000)).sendall(bytes(8_000_000))
"""

# Says how long it takes to learn from h1 that nobody listens there, when it is known where that is.
_ASK = """
import socket, time
for _ in range(2):
    begin = time.monotonic()
    try:
        socket.create_connection(("h1", 5000))
    except ConnectionRefusedError:
        took_s = time.monotonic() - begin
print(took_s)
"""
# Answers every "hello", counts all else, and says how many there were at the end of its input.
_COUNT = """
import socket, sys, threading
wire = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
wire.bind(("h1", 5000))
count = 0
def listen():
    global count
    while True:
        packet, sender = wire.recvfrom(10)
        if packet == b"hello":
            wire.sendto(packet, sender)
        else:
            count += 1
threading.Thread(target=listen, daemon=True).start()
print("ready", flush=True)
sys.stdin.read()
print(count)
"""
# Sends 400 packets to h1, between two that it has answered.
_SHOUT = """
import socket
wire = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
wire.settimeout(0.2)
def meet():
    while True:
        try:
            wire.sendto(b"hello", ("h1", 5000))
            return wire.recv(10)
        except OSError:
            continue
meet()
for _ in range(400):
    wire.sendto(b"one", ("h1", 5000))
meet()
"""

# Makes hosts, starts a job on them that never ends, and says so.
_OWNER = """
import sys
from testbed import Hosts
with Hosts([1, 1]) as hosts:
    print(hosts.machine, flush=True)
    forever = "import threading; threading.Event().wait()"
    hosts.run_on(1, [sys.executable, "-c", forever], timeout_s=600)
"""


def _processes_of(machine: int) -> list[int]:
    """The processes in the namespace whose process 1 is ``machine``."""
    try:
        namespace = os.readlink(f"/proc/{machine}/ns/pid")
    except OSError:
        return []
    found = []
    for path in Path("/proc").glob("[0-9]*/ns/pid"):
        try:
            if os.readlink(path) == namespace:
                found.append(int(path.parts[2]))
        except OSError:
            continue
    return found


def _all_end_within(seconds: float, handles: list[int]) -> bool:
    """Whether the processes end in time: the descriptor of one that has is readable."""
    poller = select.poll()
    for handle in handles:
        poller.register(handle, select.POLLIN)
    left, deadline = set(handles), time.monotonic() + seconds
    while left and time.monotonic() < deadline:
        for handle, _ in poller.poll(1000 * max(deadline - time.monotonic(), 0)):
            poller.unregister(handle)
            os.close(handle)
            left.discard(handle)
    return not left


def seen_here() -> tuple[object, ...]:
    """What would change if hosts were part of this machine."""
    return socket.if_nameindex(), Path("/etc/hosts").read_text(), socket.gethostname()


BEFORE = seen_here()


@pytest.fixture(scope="module")
def slow() -> Iterator[Hosts]:
    """Two hosts on links of 0.2 Gbit/s, on which a packet takes 20 ms."""
    with hosts_up([1, 1], rate_gbit=0.2, delay_s=0.02) as hosts:
        yield hosts


@pytest.mark.usefixtures("slow")
def test_the_machine_sees_nothing_of_the_hosts() -> None:
    assert seen_here() == BEFORE


@pytest.mark.long
def test_a_link_carries_no_more_than_its_rate(slow: Hosts) -> None:
    """8 MB less the burst of 512 kB take at least 0.3 s."""
    receiver = subprocess.Popen(
        slow.command_on(1, [sys.executable, "-c", _RECEIVE]), stdout=subprocess.PIPE, text=True
    )
    assert receiver.stdout is not None
    assert receiver.stdout.readline() == "ready\n"
    sender = slow.run_on(0, [sys.executable, "-c", _SEND], timeout_s=JOB_S)
    said, _ = receiver.communicate(timeout=JOB_S)
    assert sender.returncode == 0, sender.stderr
    assert float(said) >= (8e6 - 512 * 1024) * 8 / 0.2e9 * 0.95


def test_a_packet_takes_as_long_as_its_links(slow: Hosts) -> None:
    """There and back, each way over the links of both hosts."""
    asked = slow.run_on(0, [sys.executable, "-c", _ASK], timeout_s=JOB_S)
    assert float(asked.stdout) >= 4 * 0.02, asked


@pytest.mark.long
def test_links_lose_packets() -> None:
    """Of 400 that go over two links, which lose every fifth, 256 come, or 10 more or fewer."""
    with hosts_up([1, 1], loss=0.2) as hosts:
        command = hosts.command_on(1, [sys.executable, "-c", _COUNT])
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        counter = subprocess.Popen(command, **pipes)  # type: ignore[call-overload]
        assert counter.stdout.readline() == "ready\n"
        shouted = hosts.run_on(0, [sys.executable, "-c", _SHOUT], timeout_s=JOB_S)
        assert shouted.returncode == 0, shouted.stderr
        said, _ = counter.communicate(timeout=JOB_S)
    # Five times as much as chance does once in three runs.
    assert 206 < int(said) < 306


@pytest.mark.usefixtures("slow")
def test_a_killed_owner_leaves_nothing_behind() -> None:
    """It runs where hosts can be."""
    owner = subprocess.Popen(
        [sys.executable, "-c", _OWNER], cwd=ROOT, stdout=subprocess.PIPE, text=True
    )
    assert owner.stdout is not None
    machine = int(owner.stdout.readline())
    handles = [open_pidfd(pid) for pid in _processes_of(machine)]
    assert handles
    owner.send_signal(signal.SIGKILL)
    owner.communicate()
    # The kernel lets process 1 end last, so nothing started meanwhile outlives it.
    assert _all_end_within(WAIT_S, handles)


@pytest.mark.long
def test_a_job_that_takes_too_long_is_ended_with_its_output_kept() -> None:
    with hosts_up([1]) as hosts:
        with pytest.raises(subprocess.TimeoutExpired) as raised:
            hosts.run_on(0, ["sh", "-c", "echo begun; exec sleep 600"], timeout_s=10.0)
        assert raised.value.output == "begun\n"


def test_hosts_without_ranks_are_refused() -> None:
    with pytest.raises(ValueError, match=r"at least 1 rank, got \[2, 0\]"):
        Hosts([2, 0])
