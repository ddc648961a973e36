"""``localsgd join``: a process from outside takes part in a job, and leaves."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from cli.jobs import invoke
from integration.on_hosts import RECORD_LINK, hosts_up
from localsgd import Arena, Communicator, DecoupledDiLoCo, optim, run_threads
from localsgd.averagers.decoupled import DOOR

LIMIT_S = 120
PROGRAM = """
import sys, threading
from pathlib import Path
import numpy as np
import localsgd
from localsgd import Arena, DecoupledDiLoCo, optim

over, size, stays = Path(sys.argv[1]), int(sys.argv[2]), "stays" in sys.argv
comm = localsgd.world(deadline_s=30)
came = comm.called is not None
arena = Arena({"w": np.full(size, 1e6 * came)}, comm)
training = DecoupledDiLoCo(optim.SGD(arena, lr=0.1), 4, 1, staleness=10**9)
merged, nap = 0, threading.Event()
while (stays or merged < 3) if came else not over.exists():
    arena.grad.flat[:] = arena.flat - 1
    # One that nobody ends: the others get the processor.
    nap.wait(1e-3)
    training.step()
    if came:
        lines = training.averager.rule.part.new_events()
        merged += sum(line.get("how") == "merged" for line in lines)
        if stays and merged:
            over.touch()
training.flush()
assert np.abs(arena.flat).max() < 10
# At once, so that the ranks' lines are not mixed.
print(f"{'joined' if came else 'ran'} {comm.size}\\n", end="")
"""


def localsgd(*words: object) -> list[str]:
    return [sys.executable, "-m", "localsgd.cli", *map(str, words)]


@pytest.mark.long
@pytest.mark.limit_s(2 * LIMIT_S)
def test_a_process_joins_a_job_and_leaves_and_one_of_another_shape_is_told_so(
    tmp_path: Path,
) -> None:
    script, door, over = (tmp_path / name for name in ("job.py", "door", "over"))
    script.write_text(PROGRAM)
    command = localsgd("run", "-n", 2, "--door", door, script, over, 5)
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    job, nap = subprocess.Popen(command, **pipes), threading.Event()  # type: ignore[call-overload]
    try:
        while not door.exists() and job.poll() is None:
            nap.wait(0.05)
        ended = [
            subprocess.run(localsgd("join", door, script, over, *how), timeout=LIMIT_S, **pipes)  # type: ignore[call-overload]
            for how in ([5], [6], [5, "stays"])
        ]
    finally:
        over.touch()
        output = job.communicate(timeout=LIMIT_S)[0]
    assert [one.returncode for one in ended] == [0, 1, 1], [output, *ended]
    assert ended[0].stdout == "joined 2\n"
    assert (
        "its settings must equal those of the job, got parameter 'w' float64[6], not"
        in ended[1].stdout
    )
    # It has ended the job, and would have continued.
    assert ended[2].stdout.startswith("localsgd: a worker that joined later ends: the workers that")
    assert ended[2].stdout.count("\n") == 1
    assert job.returncode == 0 and output.count("ran 2\n") == 2, output
    assert not door.exists()


@pytest.mark.long
@pytest.mark.limit_s(2 * LIMIT_S)
@pytest.mark.parametrize("tls", ["", "0"])
def test_a_process_joins_from_another_machine_with_tls_unless_that_is_turned_off(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tls: str
) -> None:
    monkeypatch.setenv("LOCALSGD_TLS", tls)
    script, door, over = (tmp_path / name for name in ("job.py", "door", "over"))
    script.write_text(PROGRAM)
    with hosts_up([2, 1]) as hosts:
        command = hosts.command_on(0, localsgd("run", "-n", 2, "--door", door, script, over, 5))
        job, nap = subprocess.Popen(command, stdout=subprocess.PIPE, text=True), threading.Event()
        try:
            while not door.exists() and job.poll() is None:
                nap.wait(0.05)
            record = [sys.executable, "-c", RECORD_LINK, str(tmp_path / "link")]
            join = localsgd("join", door, script, over, 5)
            joined = hosts.run_on(1, [*record, *join], timeout_s=LIMIT_S)
        finally:
            over.touch()
            output = job.communicate(timeout=LIMIT_S)[0]
    assert (joined.returncode, joined.stdout) == (0, "joined 2\n"), joined
    assert (job.returncode, output) == (0, "ran 2\nran 2\n")
    assert (b"parameter 'w'" in (tmp_path / "link").read_bytes()) == (tls == "0")


def test_a_door_without_openssl_is_refused_instead_of_opened_in_clear_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("LOCALSGD_TLS", raising=False)
    monkeypatch.setenv(DOOR, str(tmp_path / "door"))
    monkeypatch.setenv("PATH", str(tmp_path))

    def train(comm: Communicator) -> None:
        DecoupledDiLoCo(optim.SGD(Arena({"w": np.zeros(4)}, comm), lr=0.1), 4, 1).step()

    with pytest.raises(RuntimeError, match=r"needs the program openssl .* set LOCALSGD_TLS=0"):
        run_threads(2, train)
    assert not (tmp_path / "door").exists()


@pytest.fixture
def never_started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A program in the working folder, which must not take the place of this process."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.execve", lambda *_: pytest.fail("the program was started"))
    Path("job.py").write_text("")


@pytest.mark.usefixtures("never_started")
@pytest.mark.parametrize("program", [["job.py"], ["-m", "json.tool"]])
@pytest.mark.parametrize("text", [None, "", "[" * 200_000, '{"key": "1", "workers": [[0, 1]]}'])
def test_a_file_that_no_job_has_written_is_named_in_one_line(
    program: list[str], text: str | None
) -> None:
    if text is not None:
        Path("door").write_text(text)
    code, said = invoke("join", "door", *program)
    assert (code, said.count("\n")) == (127, 1)
    found = "door does not exist; " if text is None else "no job can be joined with door: "
    assert said.startswith(f"localsgd: {found}")


@pytest.mark.usefixtures("never_started")
def test_the_file_of_an_earlier_job_is_named_in_one_line() -> None:
    """Nothing listens at its port by now; or something else does, which sends an answer."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        Path("door").write_text(json.dumps({"key": "1", "workers": [[0, ["127.0.0.1"], port]]}))

        def answer() -> None:
            wire, _ = server.accept()
            with wire:
                wire.sendall(b"HTTP/1.1 400 Bad Request\r\n" + bytes(100))

        with ThreadPoolExecutor(1) as beside:
            beside.submit(answer)
            other = invoke("join", "door", "job.py")
    why, may = "localsgd: the job cannot be joined: ", "; door may be of an earlier job\n"
    assert other == (127, f"{why}what answers at 127.0.0.1:{port} is not this job{may}")
    nobody = invoke("join", "door", "job.py")
    assert nobody == (127, f"{why}no worker answers at 127.0.0.1:{port}{may}")
