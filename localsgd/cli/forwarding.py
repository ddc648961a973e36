"""Makes mpirun send a job's environment variables inside ssh.

mpirun itself would send them over its own connection, which is not encrypted. So it gets
``remote_shell.py`` in place of ssh. The values are in files that exist only in this process's
memory, and never on a command line.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Mapping
from dataclasses import dataclass

from localsgd.cli import remote_shell
from localsgd.cli.hosts import MOST_HOSTS
from localsgd.comm.memory import create_file

# Variables with which a user chooses the program for ssh; the first one that is set counts.
AGENT_VARIABLES = {
    "Open MPI": (
        *("PRTE_MCA_plm_ssh_agent", "PRTE_MCA_prte_ssh_agent"),
        *("OMPI_MCA_plm_ssh_agent", "OMPI_MCA_plm_rsh_agent"),
    ),
    "MPICH": ("HYDRA_LAUNCHER_EXEC", "HYDRA_BOOTSTRAP_EXEC"),
}
# Variables with options for it, such as a port.
OPTION_VARIABLES = {
    "Open MPI": ("PRTE_MCA_plm_ssh_args", "OMPI_MCA_plm_rsh_args"),
    "MPICH": ("HYDRA_LAUNCHER_EXTRA_ARGS",),
}
# MPICH's launcher sends all of its variables to every host, so it gets only those that it needs.
_FOR_HYDRA = re.compile(
    r"(?:HYDRA|MPIEXEC|MPIR_CVAR)_.*|MPICH_PORT_RANGE|LD_LIBRARY_PATH"
    # These describe the hosts of a batch job. SLURM_JWT is a secret.
    r"|SLURM_(?!JWT).*|(?:PBS|LSB|LSF|SGE)_.*|PE_HOSTFILE|ARC"
)
_SHELL_NAME = re.compile(r"[A-Za-z_]\w*", re.ASCII)


@dataclass(frozen=True)
class Forwarded:
    """Further options of mpirun, and all of its variables."""

    options: list[str]
    environment: dict[str, str]


class Forwarding:
    """Forwards variables through ``agent``, the command that runs ssh."""

    def __init__(self, agent: str) -> None:
        self._agent = agent
        self._script = create_file()
        self._exports = create_file()

    def prepare(
        self, library: str, major: int, environment: Mapping[str, str], shared: Mapping[str, str]
    ) -> Forwarded:
        """Prepares one start of mpirun, during which this process must live.

        Args:
            environment: the variables of ranks on this host.
            shared: those that other hosts get.
        """
        is_hydra = library == "MPICH"
        exports = _write(self._exports, _export_commands(shared) + remote_shell.END)
        words = [sys.executable, "-I", "-S", remote_shell.__file__]
        words += [exports, str(int(is_hydra)), self._agent]
        restored = _export_commands(environment) if is_hydra else ""
        script = _write(self._script, f'#!/bin/sh\n{restored}exec {shlex.join(words)} "$@"\n')
        replaced = {*AGENT_VARIABLES[library], *OPTION_VARIABLES[library]}
        kept = {name: value for name, value in environment.items() if name not in replaced}
        if is_hydra:
            kept = {name: value for name, value in kept.items() if _FOR_HYDRA.fullmatch(name)}
            # Ranks on this host must also start through the script, which restores the variables.
            settings = {"HYDRA_LAUNCHER_EXEC": script, "HYDRA_LAUNCHER_AUTOFORK": "0"}
            return Forwarded(["-genvnone"], kept | settings)
        prefix = "PRTE_MCA_plm_ssh" if major >= 5 else "OMPI_MCA_plm_rsh"
        settings = {
            # The daemons of other hosts check that the first word exists.
            f"{prefix}_agent": f"/bin/sh {script}",
            # Replaces options in the user's files, which the agent already has.
            f"{prefix}_args": "-x",
            # Only this host has the script, so it starts all daemons itself.
            f"{prefix}_no_tree_spawn": "1",
            f"{prefix}_num_concurrent": str(MOST_HOSTS),
        }
        # Otherwise ssh would end, and some hosts end a user's processes with the last login.
        return Forwarded(["--leave-session-attached"], kept | settings)


def _export_commands(variables: Mapping[str, str]) -> str:
    # Without ``command``, a read-only name such as bash's UID would end the shell.
    return "".join(
        f"command export {name}={_quote(value)} 2>/dev/null\n"
        for name, value in variables.items()
        if _SHELL_NAME.fullmatch(name)
    )


def _quote(value: str) -> str:
    # With a terminal, ssh takes "~" at the start of a line for its escape character.
    return shlex.quote(value).replace("~", "''~")


def _write(fd: int, text: str) -> str:
    """Replaces the contents of a file; returns a path at which this user's processes find it."""
    os.ftruncate(fd, 0)
    os.pwrite(fd, os.fsencode(text), 0)
    return f"/proc/{os.getpid()}/fd/{fd}"
