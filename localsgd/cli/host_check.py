"""The check before a job on several hosts: do they have the program, and reach each other?

Runs ``on_host.py`` on every host, and passes messages between them.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

from localsgd.cli import on_host
from localsgd.cli.host_watch import Agent, last_line
from localsgd.cli.messages import LaunchError
from localsgd.cli.on_host import MARK, MISSING
from localsgd.cli.processes import dying_with_parent
from localsgd.cli.remote_shell import is_here
from localsgd.comm.machine import addresses, network, probe
from localsgd.comm.machine.network import ATTEMPT_S, Network

# Runs the program that comes as the first line of standard input.
_PYTHON = (
    "import sys; sys.path[:] = filter(None, sys.path); import json; "
    "exec(json.loads(sys.stdin.readline()))"
)
_SHELL = 'echo; p=$0; [ -x "$p" ] || p=python3; exec "$p" -c "$1"'
_PROGRAM = """
import types
for name, source in {sources!r}:
    module = sys.modules[name] = types.ModuleType(name)
    module.__package__ = name.rpartition(".")[0]
    exec(compile(source, name, "exec"), vars(module))
module.main({request!r})
"""
# The part of the deadline in which hosts must answer, so that the command ends within it.
_ANSWERING = 0.8
_STALLS = ". If ping works, a firewall may drop ssh, or the MTU of a tunnel is too large: try 1280"
# The exit codes of ssh without a connection, and of a shell without the program.
_NOT_REACHED, _NOT_FOUND = 255, 127


@dataclass(frozen=True)
class Checked:
    """The result of a check.

    Attributes:
        names: the hosts; the first is this one, even if it has no ranks.
        facts: those of each host, as ``on_host.py`` reports them; empty if it could not run.
        network: where the hosts reach each other, unless there is an error.
        error: why they cannot; empty if they can.
    """

    names: Sequence[str] = ()
    facts: Sequence[dict[str, Any]] = ()
    network: Network = field(default_factory=Network)
    error: str = ""

    def differences(self) -> Iterator[tuple[str, str, str, str]]:
        """What another host has otherwise than this one: host, what, its value, and ours."""
        for name, facts in zip(self.names[1:], self.facts[1:], strict=True):
            for what, own in self.facts[0]["same"].items():
                if facts["same"][what] != own:
                    yield name, what, facts["same"][what], own


def missing_python(host: str) -> str:
    return (
        f"{host} has no {sys.executable}: every host needs the Python environment under the same "
        "path. If the users differ, put it outside of their homes, such as in /opt/train"
    )


def check_hosts(
    names: Sequence[str],
    agent: Agent,
    deadline_s: float,
    *,
    script: str | None = None,
    ports: str | None = None,
    measured: bool = False,
) -> Checked:
    """Checks the hosts of a job, which ``agent`` reaches.

    Args:
        script: the path of the program; empty for a module, None if it needs no Python.
        ports: the range in which the job will listen.
        measured: whether to measure the links.

    Raises:
        LaunchError: if a host does not answer within the deadline, or has no Python.
    """
    here = [name for name in names if is_here(name)]
    hosts = [here[0] if here else socket.gethostname(), *(x for x in names if x not in here)]
    if len(hosts) == 1:
        return Checked()
    request = {
        "python": sys.executable,
        "folder": os.getcwd(),
        "script": script,
        "library": [str(Path(on_host.__file__).parents[1]), str(Path(network.__file__).parents[1])],
        "ports": ports,
        "measured": measured,
    }
    modules = (addresses, probe, network, on_host)
    sources = [(it.__name__, Path(str(it.__file__)).read_text("utf-8")) for it in modules]
    others = [(index, name.rpartition("@")[2]) for index, name in enumerate(hosts) if index]
    # A single other host can only be measured from here.
    is_pair = measured and len(hosts) == 2
    with ExitStack() as running:
        lines = []
        for index, name in enumerate(hosts):
            words = ["sh", "-c", _SHELL, sys.executable, _PYTHON]
            line = _Line(name, agent.command(name, words) if index else words, agent)
            lines.append(running.enter_context(closing(line)))
            own = {"index": index, "name": name, "has_ranks": bool(index or here or is_pair)}
            own["resolve"] = [] if index else others
            line.send(_PROGRAM.format(sources=sources, request={**request, **own}))
        return _relay(lines, deadline_s, needs_python=script is not None)


def _relay(lines: Sequence[_Line], deadline_s: float, *, needs_python: bool) -> Checked:
    names, limit_s = [line.name for line in lines], _ANSWERING * deadline_s
    facts: list[dict[str, Any]] = []
    while True:
        said = _receive(lines, limit_s)
        for line, message in zip(lines, said, strict=True):
            if message is None and needs_python and line.code == _NOT_FOUND:
                raise LaunchError(missing_python(line.name))
            if message is not None and message[0] == "error":
                return Checked(names, facts, error=message[1])
        if None in said:
            # The program may need no Python, or the agent may not pass standard input on.
            return Checked()
        kind, values = said[0][0], [value for _, value in said]
        if kind == "network":
            return Checked(names, facts, Network(*values[0]))
        facts = values if kind == "facts" else facts
        for line in lines:
            line.send(values if kind == "collect" else [])
        limit_s = deadline_s + 2 * ATTEMPT_S


def _receive(lines: Sequence[_Line], limit_s: float) -> list[Any]:
    """The next message of each host; None for one on which the check has ended.

    Raises:
        LaunchError: if one cannot be reached.
    """
    end_s, said = time.monotonic() + limit_s, dict[_Line, Any]()
    while waiting := [line for line in lines if line not in said]:
        ready, _, _ = select.select(waiting, [], [], max(0.0, end_s - time.monotonic()))
        if not ready:
            raise waiting[0].not_reached(f"no answer within {limit_s:g} s{_STALLS}")
        for line in ready:
            said.update((line, message) for message in line.read())
    for line in lines:
        if line.code == _NOT_REACHED or (line.code and not line.has_answered):
            raise line.not_reached(line.problem())
    return [said[line] for line in lines]


class _Line:
    """The connection to one host's part of the check.

    Attributes:
        has_answered: whether anything has come from the host.
        code: the exit code, once it has ended.
    """

    def __init__(self, name: str, command: Sequence[str], agent: Agent) -> None:
        self.name, self._agent, self.has_answered = name, agent, False
        self.code: int | None = None
        self._errors, self._unread = TemporaryFile(), b""  # noqa: SIM115
        self._wire, theirs = socket.socketpair()
        try:
            with theirs:
                self._process = subprocess.Popen(
                    command,
                    stdin=theirs.fileno(),
                    stdout=theirs.fileno(),
                    stderr=self._errors,
                    preexec_fn=dying_with_parent(signal.SIGKILL),
                )
        except OSError as error:
            self._errors.close()
            self._wire.close()
            raise self.not_reached(f"{command[0]} cannot be executed: {error.strerror}") from None

    def fileno(self) -> int:
        return self._wire.fileno()

    def send(self, value: object) -> None:
        # ``read`` reports that the other side has ended.
        with suppress(ConnectionError):
            self._wire.sendall(f"{json.dumps(value)}\n".encode())

    def read(self) -> list[Any]:
        """The message that is complete now, if any; None as the message if the check has ended."""
        data = b""
        with suppress(ConnectionError):
            data = self._wire.recv(1 << 20)
        if not data:
            self.code = self._process.wait()
            return [None]
        self.has_answered = True
        *whole, self._unread = (self._unread + data).split(b"\n")
        mark = MARK.encode()
        return [json.loads(text[len(mark) :]) for text in whole if text.startswith(mark)]

    def problem(self) -> str:
        return last_line(self._errors) or f"exit code {self.code}"

    def not_reached(self, problem: str) -> LaunchError:
        return LaunchError(f"{self.name} cannot be reached by `{self._agent}`: {problem}")

    def close(self) -> None:
        self._wire.close()
        # The host's part ends with its input, and frees its port for the job.
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(0.2 if self.has_answered else 0)
        self._process.kill()
        self._process.wait()
        self._errors.close()


def require_program(checked: Checked, script: str | None) -> Iterator[str]:
    """Yields a warning for each difference that may change the result of a Python program.

    Raises:
        LaunchError: if a host cannot run it.
    """
    for host, what, theirs, own in checked.differences() if script is not None else ():
        if (what, theirs) == ("Python", MISSING):
            raise LaunchError(missing_python(host))
        if (what, theirs) == ("script", MISSING):
            raise LaunchError(
                f"{host} has no {os.path.abspath(str(script))}: copy the program and its data to "
                "the same path on every host"
            )
        if what == "script":
            yield f"{script} on {host} differs from the one here: did you copy your last change?"
        elif what != "working folder":
            yield f"{what} differs: {theirs} on {host}, and {own} here"
