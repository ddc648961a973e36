"""Detects lost hosts by a heartbeat over one ssh connection to each.

When a network link is cut, mpirun and all ranks wait, some of them forever. And when mpirun ends,
it does not say whether it lost the host or only its own daemon there. A host is lost if it has
answered before, but no question since one that is as old as the deadline.

The launcher logs in again only if a connection has ended or does not answer, since later logins may
be refused while the job is healthy: a forwarded key is gone, or a firewall limits their rate.
"""

from __future__ import annotations

import math
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO

from localsgd.cli.forwarding import AGENT_VARIABLES, OPTION_VARIABLES
from localsgd.cli.launcher import BATCH_SYSTEMS
from localsgd.cli.messages import LaunchError, say
from localsgd.cli.processes import dying_with_parent
from localsgd.cli.remote_shell import is_here
from localsgd.comm.meeting import ConditionTimer

# If one of these is set, mpirun starts its daemons on other hosts in another way.
_OTHER_WAYS = {*BATCH_SYSTEMS, "PRTE_MCA_plm", "OMPI_MCA_plm"}

# Begins the line with a command's exit code; login scripts may print others.
_MARK = "localsgd-exit"
_ANSWER = re.compile(rf"{_MARK} (\d+)\s".encode())
# ssh prints these if a host works, but does not let the user in.
_DENIED = re.compile("Permission denied|Too many authentication failures|Host key verification")
# How long to wait after that, since a host may ban an address that keeps trying.
_AFTER_DENIAL_S = 600.0
# The number of questions to a host within its deadline.
_QUESTIONS = 5
# How long a host may take to clean up, and the pause before asking again after a failure.
_CLEANING_S, _AGAIN_S, _PAUSE_S = 15.0, 0.5, 0.02


class Agent:
    """Runs commands on other hosts with the same program as mpirun, usually ssh.

    Attributes:
        starts_ranks: whether mpirun certainly uses this program, and not a batch system.
    """

    def __init__(self, library: str, environment: Mapping[str, str]) -> None:
        named = [environment[name] for name in AGENT_VARIABLES[library] if environment.get(name)]
        words = _first_installed(named[0] if named else "ssh")
        given = [environment[name] for name in OPTION_VARIABLES[library] if environment.get(name)]
        options = shlex.split(given[0]) if given else []
        if Path(words[0]).name == "ssh":
            # No user can answer questions, or needs a terminal. Of -t and -T, the last one counts.
            options = ["-o", "BatchMode=yes", *options, "-T"]
        self._words = (*words, *options)
        hydra = {environment.get(name) for name in ("HYDRA_LAUNCHER", "HYDRA_BOOTSTRAP")}
        self.starts_ranks = not _OTHER_WAYS & environment.keys() and hydra <= {None, "", "ssh"}

    def command(self, host: str, words: Sequence[str]) -> list[str]:
        """The local command that runs ``words`` on a host."""
        return [*self._words, host, shlex.join(words)]

    def __str__(self) -> str:
        return shlex.join(self._words)


def _first_installed(agents: str) -> list[str]:
    """The command that Open MPI takes from a list such as ``oarsh : ssh``."""
    commands = [words for words in map(shlex.split, agents.split(":")) if words] or [["ssh"]]
    return next((words for words in commands if shutil.which(words[0])), commands[0])


def last_line(file: IO[bytes]) -> str:
    """The last line that a program has printed to a file."""
    file.seek(0)
    lines = file.read().decode(errors="replace").split("\n")
    return next(filter(None, map(str.strip, reversed(lines))), "")


class _Shell:
    """A shell on another host, which runs commands in order, and ends with this process.

    Attributes:
        pending: the number of commands that have not ended.
        has_ended: whether the connection has ended.

    Raises:
        OSError: if the agent cannot be executed.
    """

    def __init__(self, login: Sequence[str]) -> None:
        self.pending = 0
        self.has_ended = False
        self._unread = b""
        # A pipe would stay open, because ssh may keep a connection for the next command.
        self._errors = TemporaryFile()  # noqa: SIM115
        self._socket, theirs = socket.socketpair()
        self._socket.setblocking(False)
        with theirs:
            self._process = subprocess.Popen(
                login,
                stdin=theirs.fileno(),
                stdout=theirs.fileno(),
                stderr=self._errors,
                preexec_fn=dying_with_parent(signal.SIGKILL),
            )

    def start(self, command: Sequence[str]) -> None:
        self.pending += 1
        # ``poll`` reports that the other side has ended.
        with suppress(OSError):
            line = f"{shlex.join(command)} </dev/null >/dev/null; echo {_MARK} $?\n"
            self._socket.sendall(os.fsencode(line))

    def poll(self) -> int | None:
        """The exit code of the last command, if that has just ended. Does not wait."""
        is_gone = self._process.poll() is not None
        with suppress(BlockingIOError, ConnectionError):
            while data := self._socket.recv(1 << 16):
                self._unread += data
        self.has_ended = is_gone
        codes = _ANSWER.findall(self._unread)
        self._unread = self._unread.rpartition(b"\n")[2]
        self.pending -= len(codes)
        return int(codes[-1]) if codes and not self.pending else None

    def problem(self, code: int | None) -> str:
        """Why a command has failed with this code, or else why the connection has ended."""
        return last_line(self._errors) or f"exit code {code or self._process.returncode}"

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._socket.close()
        self._errors.close()


class _Host:
    """The state of a host.

    Attributes:
        answered: whether it has ever answered.
        asked_s: the time of the last question.
        shells: usually one; during an outage, one for each question that may still be answered.
        problem: why the last question has failed; otherwise empty.
    """

    def __init__(self, name: str, agent: Agent, deadline_s: float) -> None:
        self.name = name
        self.answered = False
        self.asked_s = -math.inf
        self.shells: list[_Shell] = []
        self.problem = ""
        self._login = agent.command(name, ["sh"])
        self._silence = ConditionTimer(deadline_s, time.monotonic)
        # Whether a question has had no answer.
        self._is_asked = False

    @property
    def is_busy(self) -> bool:
        """Whether an answer may still come."""
        return any(shell.pending for shell in self.shells)

    @property
    def is_denied(self) -> bool:
        """Whether it has refused the last login, which shows that it works."""
        return bool(_DENIED.search(self.problem))

    @property
    def has_refused(self) -> bool:
        """Whether the agent has failed there, and asking again will not help."""
        return self.is_denied or (not self.answered and self.problem != "")

    def is_lost(self) -> bool:
        """Whether it has answered before, but not for too long; call it repeatedly."""
        is_silent = self.answered and self._is_asked and not self.is_denied
        return self._silence.too_long(0, is_so=is_silent)

    def ask(self, command: Sequence[str], *, may_queue: bool = False) -> None:
        """Starts a command, in a new shell if none is idle, or with ``may_queue`` none is open."""
        self.asked_s = time.monotonic()
        self._is_asked = True
        if self.is_denied:
            self.problem = ""
        if not self.shells or (self.is_busy and not may_queue):
            try:
                self.shells.append(_Shell(self._login))
            except OSError as error:
                self.problem = f"{self._login[0]} cannot be executed: {error.strerror}"
                return
        self.shells[-1].start(command)

    def has_answered(self) -> bool:
        """Whether the question has just ended well."""
        for shell in self.shells.copy():
            code = shell.poll()
            if code == 0:
                self.close(keep=shell)
                self.answered = True
                self._is_asked = False
                self.problem = ""
                self._silence.too_long(0, is_so=False)
                return True
            if code is not None or shell.has_ended:
                self.problem = shell.problem(code)
                self.shells.remove(shell)
                shell.close()
        return False

    def forget_question(self) -> None:
        """Leaves at most an idle shell, so that the next answer is that of the next question."""
        self.has_answered()
        if self.is_busy:
            self.close()

    def close(self, keep: _Shell | None = None) -> None:
        """Ends the connections."""
        for shell in self.shells:
            if shell is not keep:
                shell.close()
        self.shells = [] if keep is None else [keep]


class HostWatch:
    """Watches all hosts of a job except this one.

    A host is lost after ``deadline_s`` without an answer.
    """

    def __init__(self, names: Sequence[str], agent: Agent, deadline_s: float) -> None:
        self._agent, self._deadline_s = agent, deadline_s
        self._hosts = [_Host(name, agent, deadline_s) for name in names if not is_here(name)]
        self._begin_s, self._told = time.monotonic(), False

    def require_answers(self) -> None:
        """Raises LaunchError unless all hosts answer within the deadline."""
        answered = self._wait_for(self._hosts, ["true"], self._deadline_s)
        # The process that watches the job makes its own connections.
        for host in self._hosts:
            host.close()
        for host in self._hosts:
            if host not in answered:
                problem = host.problem or f"no answer within {self._deadline_s:g} s"
                raise LaunchError(f"{host.name} cannot be reached by `{self._agent}`: {problem}")

    def note_answers(self) -> None:
        """Notes that all hosts have just answered the check before the job."""
        for host in self._hosts:
            host.answered = True

    def look(self) -> list[str]:
        """Asks hosts if it is time; returns the lost ones. Does not wait."""
        pause_s = self._deadline_s / _QUESTIONS
        # TCP tries ever more rarely, so after an outage a new connection answers first.
        for host in self._hosts:
            may_repeat = host.answered and len(host.shells) <= _QUESTIONS
            self._look_at([host], ["true"], pause_s, pause_s if may_repeat else math.inf)
        if time.monotonic() - self._begin_s > self._deadline_s and not self._told:
            self._told = True
            if never := [host.name for host in self._hosts if not host.answered]:
                say(
                    f"{', '.join(never)} cannot be reached by `{self._agent}`: if such a host is "
                    "lost, the job will not notice"
                )
        return [host.name for host in self._hosts if host.is_lost()]

    def clean_up(self, command: Sequence[str], patience_s: float = math.inf) -> list[str]:
        """Runs a command on every host that answers; returns the lost hosts.

        Args:
            command: ends the remaining processes of the job.
            patience_s: how long to wait, if that is less than the deadline.
        """
        alive = self._wait_for(self._hosts, ["true"], min(patience_s, self._deadline_s))
        clean = self._wait_for(alive, command, min(patience_s, _CLEANING_S))
        working = [host for host in self._hosts if host in alive or host.is_denied]
        if unclean := sorted(host.name for host in working if host not in clean):
            say(f"{', '.join(unclean)}: processes or files of the job may remain there")
        return [
            host.name
            for host in self._hosts
            if host not in working and host.answered and patience_s == math.inf
        ]

    def start(self, command: Sequence[str]) -> None:
        """Starts a command on every host without waiting for it."""
        for host in self._hosts:
            host.has_answered()
            host.ask(command, may_queue=True)

    def forget(self, names: Sequence[str]) -> None:
        """Stops watching these hosts."""
        for host in self._hosts:
            if host.name in names:
                host.close()
        self._hosts = [host for host in self._hosts if host.name not in names]

    def recall(self, names: Sequence[str], command: Sequence[str]) -> list[str]:
        """Watches forgotten hosts again if a command succeeds on them; returns these."""
        hosts = [_Host(name, self._agent, self._deadline_s) for name in names]
        back = self._wait_for(hosts, command, min(self._deadline_s, _CLEANING_S))
        for host in hosts:
            if host not in back:
                host.close()
        self._hosts += back
        return [host.name for host in back]

    def _wait_for(
        self, hosts: Sequence[_Host], command: Sequence[str], patience_s: float
    ) -> list[_Host]:
        """The hosts on which a command has succeeded in time."""
        for host in self._hosts:
            host.forget_question()
            host.asked_s = -math.inf
        end_s, done, waiting = time.monotonic() + patience_s, list[_Host](), list(hosts)
        while waiting and time.monotonic() < end_s:
            done += self._look_at(waiting, command, _AGAIN_S, patience_s)
            waiting = [
                host
                for host in waiting
                if host not in done and not host.has_refused and not host.is_lost()
            ]
            time.sleep(_PAUSE_S)
        for host in hosts:
            host.forget_question()
        return done

    def _look_at(
        self, hosts: Sequence[_Host], command: Sequence[str], pause_s: float, longest_s: float
    ) -> list[_Host]:
        """Asks hosts if it is time; returns those that have just answered.

        Args:
            pause_s: the minimum time between two questions.
            longest_s: how long an answer may take.
        """
        answered = [host for host in hosts if host.has_answered()]
        for host in hosts:
            if host.is_denied:
                wait_s = _AFTER_DENIAL_S
            elif host.is_busy:
                wait_s = longest_s
            else:
                wait_s = pause_s
            if host not in answered and time.monotonic() - host.asked_s > wait_s:
                host.ask(command)
        return answered
