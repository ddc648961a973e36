"""Signals of a program that may be preempted: those of its children are as without that."""

from __future__ import annotations

import sys

import pytest

from support.watchdog import run_program

PROGRAM = """
import os, signal, subprocess, sys
from multiprocessing import Pipe, Pool, Process, set_start_method
from threading import Timer
from localsgd.operations.checkpoint.preemption import Notice

def answer(calls):
    program = subprocess.Popen(["sleep", "100"])
    program.terminate()
    assert program.wait() == -signal.SIGTERM
    while True:
        calls.send(calls.recv())

def clean_up(calls):
    signal.signal(signal.SIGTERM, lambda *_: os._exit(7))
    calls.send("begun")
    calls.recv()

if __name__ == "__main__":
    set_start_method(sys.argv[1])

    # There may be several Checkpoints.
    first, notice = Notice(), Notice()
    here, there = Pipe()
    reader = Process(target=answer, args=[there])
    reader.start()
    here.send("begun")
    assert here.recv() == "begun"

    # A batch system signals it, then its parent does.
    subprocess.run(["kill", "-TERM", str(reader.pid)], check=True)
    subprocess.run(["kill", "-USR1", str(reader.pid)], check=True)
    here.send("reads on")
    assert here.recv() == "reads on"
    # The next signals find it busy: its parent's must not be lost among them.
    os.kill(reader.pid, signal.SIGSTOP)
    subprocess.run(["kill", "-TERM", str(reader.pid)], check=True)
    Timer(0.2, os.kill, [reader.pid, signal.SIGCONT]).start()
    reader.terminate()
    reader.join()
    assert reader.exitcode == -signal.SIGTERM

    cleaner = Process(target=clean_up, args=[there])
    cleaner.start()
    assert here.recv() == "begun"
    cleaner.terminate()
    cleaner.join()
    assert cleaner.exitcode == 7

    # Processes are signaled before they run, and just before they wait.
    for _ in range(20):
        with Pool(3):
            pass

    forked = os.fork()
    if not forked:
        signal.pause()
        os._exit(0)
    os.kill(forked, signal.SIGTERM)
    assert os.waitstatus_to_exitcode(os.waitpid(forked, 0)[1]) == -signal.SIGTERM

    # Batch system and launcher both signal this process, and it ends by itself.
    os.kill(os.getpid(), signal.SIGTERM)
    os.kill(os.getpid(), signal.SIGTERM)
    notice.forget()
    first.forget()
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    print("ended")
"""


@pytest.mark.parametrize(
    "method",
    ["fork", *(pytest.param(way, marks=pytest.mark.long) for way in ("forkserver", "spawn"))],
)
def test_children_end_when_their_parent_wants_it_and_not_before(method, tmp_path) -> None:
    (script := tmp_path / "job.py").write_text(PROGRAM)
    ended = run_program([sys.executable, str(script), method])
    assert (ended.returncode, ended.stdout) == (0, "ended\n"), ended.stderr


HANGUP = """
import signal, sys
from localsgd import Checkpoints, every, solo

handlers = {"default": signal.SIG_DFL, "nohup": signal.SIG_IGN, "own": lambda *_: print("own")}
signal.signal(signal.SIGHUP, handlers[sys.argv[2]])
with Checkpoints(sys.argv[1], {"state": {}}, solo(), when=every(9), preemption=every(1)) as saves:
    signal.raise_signal(signal.SIGHUP)
    saves.after(1)
    saves.after(2)
"""


@pytest.mark.parametrize(
    ("handler", "code", "output"), [("default", 75, ""), ("nohup", 0, ""), ("own", 0, "own\n")]
)
def test_a_closed_terminal_saves_unless_the_program_handles_it(tmp_path, handler, code, output):
    ended = run_program([sys.executable, "-c", HANGUP, tmp_path, handler])
    assert (ended.returncode, ended.stdout) == (code, output), ended.stderr
    assert [path.name[-1] for path in tmp_path.glob("step-*")] == ["1" if code == 75 else "2"]
