"""Detects lost hosts by running a command on each of them at intervals.

When a network link is cut, mpirun and all ranks wait, some of them forever. And when mpirun ends,
it does not say whether it lost the host or only its own daemon there. A host is lost if it has
answered before, but no question since one that is as old as the deadline.
"""

from __future__ import annotations

import math
import shlex
import signal
import socket
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO

from localsgd.cli.launcher import BATCH_SYSTEMS
from localsgd.cli.messages import LaunchError, say
from localsgd.cli.processes import dying_with_parent
from localsgd.comm.meeting import ConditionTimer

# Variables with which a user chooses the program; the first one that is set counts.
_NAMED_BY = {
    "Open MPI": ("PRTE_MCA_plm_ssh_agent", "OMPI_MCA_plm_ssh_agent", "OMPI_MCA_plm_rsh_agent"),
    "MPICH": ("HYDRA_LAUNCHER_EXEC", "HYDRA_BOOTSTRAP_EXEC"),
}
# Variables with options for it, such as a port.
_OPTIONS = {
    "Open MPI": ("PRTE_MCA_plm_ssh_args", "OMPI_MCA_plm_rsh_args"),
    "MPICH": ("HYDRA_LAUNCHER_EXTRA_ARGS",),
}
# If one of these is set, mpirun starts its daemons on other hosts in another way.
_OTHER_WAYS = {*BATCH_SYSTEMS, "PRTE_MCA_plm", "OMPI_MCA_plm"}

# The number of questions to a host within its deadline.
_QUESTIONS = 5
# How long a host may take to clean up, and the pause before asking again after a failure.
_CLEANING_S, _AGAIN_S, _PAUSE_S = 15.0, 0.5, 0.02


class Agent:
    """Runs commands on other hosts with the same program as mpirun, usually ssh.

    Attributes:
        starts_ranks: whether mpirun also uses this program, and not a batch system.
    """

    def __init__(self, library: str, environment: Mapping[str, str]) -> None:
        named = [environment[name] for name in _NAMED_BY[library] if environment.get(name)]
        # Open MPI accepts several, as in ``ssh : rsh``, and uses the first that exists.
        words = shlex.split(named[0].split(":")[0]) if named else ["ssh"]
        if Path(words[0]).name == "ssh":
            # ssh must not ask questions, since no user can answer.
            words += ["-o", "BatchMode=yes"]
        options = [environment[name] for name in _OPTIONS[library] if environment.get(name)]
        self._words = (*words, *shlex.split(" ".join(options[:1])))
        hydra = {environment.get(name) for name in ("HYDRA_LAUNCHER", "HYDRA_BOOTSTRAP")}
        self.starts_ranks = not _OTHER_WAYS & environment.keys() and hydra <= {None, "", "ssh"}

    def command(self, host: str, words: Sequence[str]) -> list[str]:
        """The local command that runs ``words`` on a host."""
        return [*self._words, host, shlex.join(words)]

    def __str__(self) -> str:
        return shlex.join(self._words)


def is_here(host: str) -> bool:
    """Whether a name belongs to this host: a socket can be bound to one of its addresses."""
    try:
        addresses = socket.getaddrinfo(host.rpartition("@")[2], 0, type=socket.SOCK_STREAM)
    except OSError:
        return False
    for family, kind, protocol, _, address in addresses:
        try:
            with socket.socket(family, kind, protocol) as probe:
                probe.bind(address)
        except OSError:
            continue
        return True
    return False


def last_line(file: IO[bytes]) -> str:
    """The last line that a program has printed to a file."""
    file.seek(0)
    lines = file.read().decode(errors="replace").split("\n")
    return next(filter(None, map(str.strip, reversed(lines))), "")


@dataclass(eq=False)
class _Host:
    """The state of a host.

    Attributes:
        silence: measures for how long it has not answered.
        answered: whether it has ever answered.
        asked_s: the time of the last question.
        question: the agent's process, until it has ended.
        earlier: the processes of earlier questions that are still open; their answers count, too.
        is_asked: whether a question has had no answer.
        errors: what the agent has printed. A pipe would stay open, because ssh may keep a
            connection for the next command.
        problem: why the last question has failed; otherwise empty.
    """

    name: str
    silence: ConditionTimer
    answered: bool = False
    asked_s: float = -math.inf
    question: subprocess.Popen[bytes] | None = None
    earlier: list[subprocess.Popen[bytes]] = field(default_factory=list)
    is_asked: bool = False
    errors: IO[bytes] = field(default_factory=TemporaryFile)
    problem: str = ""

    @property
    def has_refused(self) -> bool:
        """Whether the agent has failed there, and has never succeeded."""
        return not self.answered and self.problem != ""

    def is_lost(self) -> bool:
        """Whether it has answered before, but not for too long; call it repeatedly."""
        return self.silence.too_long(0, is_so=self.answered and self.is_asked)

    def ask(self, words: Sequence[str]) -> None:
        """Starts the agent, which ends with this process."""
        self.earlier += filter(None, [self.question])
        self.question, self.asked_s, self.is_asked = None, time.monotonic(), True
        self.errors.seek(0)
        self.errors.truncate()
        try:
            self.question = subprocess.Popen(
                words,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=self.errors,
                preexec_fn=dying_with_parent(signal.SIGKILL),
            )
        except OSError as error:
            self.problem = f"{words[0]} cannot be executed: {error.strerror}"

    def has_answered(self) -> bool:
        """Whether the question has just ended well."""
        code = None if self.question is None else self.question.poll()
        if code == 0 or any(question.poll() == 0 for question in self.earlier):
            self.forget_question()
            self.answered, self.is_asked, self.problem = True, False, ""
            self.silence.too_long(0, is_so=False)
            return True
        if code is not None:
            self.question, self.problem = None, last_line(self.errors) or f"exit code {code}"
        return False

    def forget_question(self) -> None:
        for question in filter(None, [*self.earlier, self.question]):
            question.kill()
            question.wait()
        self.question, self.earlier = None, []


class HostWatch:
    """Watches all hosts of a job except this one.

    A host is lost after ``deadline_s`` without an answer.
    """

    def __init__(self, names: Sequence[str], agent: Agent, deadline_s: float) -> None:
        self._agent, self._deadline_s = agent, deadline_s
        self._hosts = [
            _Host(name, ConditionTimer(deadline_s, time.monotonic))
            for name in names
            if not is_here(name)
        ]
        self._begin_s, self._told = time.monotonic(), False

    def require_answers(self) -> None:
        """Raises LaunchError unless all hosts answer within the deadline."""
        answered = self._wait_for(self._hosts, ["true"], self._deadline_s)
        for host in self._hosts:
            if host not in answered:
                problem = host.problem or f"no answer within {self._deadline_s:g} s"
                raise LaunchError(f"{host.name} cannot be reached by `{self._agent}`: {problem}")

    def note_answers(self) -> None:
        """Notes that all hosts have just answered the check before the job."""
        for host in self._hosts:
            host.answered, host.asked_s = True, time.monotonic()

    def look(self) -> list[str]:
        """Asks hosts if it is time; returns the lost ones. Does not wait."""
        pause_s = self._deadline_s / _QUESTIONS
        # TCP tries ever more rarely, so after an outage a new question is answered first.
        for host in self._hosts:
            may_repeat = host.answered and len(host.earlier) < _QUESTIONS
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
        if unclean := sorted(host.name for host in alive if host not in clean):
            say(f"{', '.join(unclean)}: processes or files of the job may remain there")
        return [
            host.name
            for host in self._hosts
            if host not in alive and host.answered and patience_s == math.inf
        ]

    def start(self, command: Sequence[str]) -> None:
        """Starts a command on every host without waiting for it."""
        for host in self._hosts:
            host.forget_question()
            host.ask(self._agent.command(host.name, command))

    def forget(self, names: Sequence[str]) -> None:
        """Stops watching these hosts."""
        self._hosts = [host for host in self._hosts if host.name not in names]

    def recall(self, names: Sequence[str], command: Sequence[str]) -> list[str]:
        """Watches forgotten hosts again if a command succeeds on them; returns these."""
        hosts = [_Host(name, ConditionTimer(self._deadline_s, time.monotonic)) for name in names]
        back = self._wait_for(hosts, command, min(self._deadline_s, _CLEANING_S))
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
            wait_s = pause_s if host.question is None else longest_s
            if host not in answered and time.monotonic() - host.asked_s > wait_s:
                host.ask(self._agent.command(host.name, command))
        return answered
