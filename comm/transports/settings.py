"""Settings for Open MPI that must be made before it starts, unless the user has made them.

Environment variables override files, so a setting that is in a file is not set again. ``localsgd
run`` makes these settings for the whole job. Under other launchers, each rank does so before it
starts MPI.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from functools import cache
from pathlib import Path

# It stays at 1 unless the user asks for more. With several connections, Open MPI 5.0 can hang in
# MPI_Comm_disconnect, or leave a barrier waiting until another rank's next call of MPI.
_LINKS = "OMPI_MCA_btl_tcp_links"
# The number of connections on which all messages take turns. It helps only on distant links: on
# near ones, the connections compete.
CONNECTIONS = "LOCALSGD_TCP_CONNECTIONS"
# Longer messages take three latencies instead of one, so localsgd sends shorter pieces.
EAGER_LIMIT = 256 << 10
OPEN_MPI = {
    "OMPI_MCA_btl_tcp_eager_limit": str(EAGER_LIMIT),
    "OMPI_MCA_btl_tcp_max_send_size": str(EAGER_LIMIT),
    # Otherwise waiting ranks use the cores that others need.
    "OMPI_MCA_mpi_yield_when_idle": "1",
    # Otherwise every rank prints a harmless warning.
    "OMPI_MCA_osc": "^ucx",
    # This component for one-sided messages, which localsgd does not send, sleeps for a second when
    # it is closed at the start of a job.
    "OMPI_MCA_btl": "^ofi",
}
# The networks that Open MPI uses between hosts; those that it does not use; and the default of the
# latter.
NETWORKS, NOT_NETWORKS = "OMPI_MCA_btl_tcp_if_include", "OMPI_MCA_btl_tcp_if_exclude"
LOOPBACK = "127.0.0.1/8"
_NEVER_NETWORKS = f"{LOOPBACK},sppp"
# The folder for memory that ranks of a host share, which Open MPI calls segments.
SEGMENTS = "OMPI_MCA_btl_sm_backing_directory"
# The file with hosts that mpirun uses if the command names none.
DEFAULT_HOSTS = "PRTE_MCA_prte_default_hostfile"
# For each program that knows an installation's folder: the configuration files there, the user's
# folder, and the prefix of the environment variables. PRRTE also reads the files of PMIx.
_FILES = {
    "ompi_info": ("openmpi-mca-params*.conf", ".openmpi", "OMPI_MCA_"),
    "prte_info": ("prte-mca-params*.conf", ".prte", "PRTE_MCA_"),
    "pmix_info": ("pmix-mca-params*.conf", ".pmix", "PRTE_MCA_"),
}


def settings_in_files(mpirun: Path, programs: Iterable[str] = _FILES) -> dict[str, str]:
    """The settings in configuration files, by the names of the equivalent environment variables.

    Args:
        programs: the parts of Open MPI: the library, the launcher, or PMIx.
    """
    settings: dict[str, str] = {}
    for program in programs:
        pattern, home, prefix = _FILES[program]
        # Usually the folder is next to the programs; Debian and Fedora use one below /etc.
        folder = mpirun.resolve().parents[1] / "etc"
        if not any(folder.glob(pattern)):
            folder = _told_folder(mpirun, program) or folder
        for file in (*folder.glob(pattern), Path("~") / home / "mca-params.conf"):
            for name, value in re.findall(r"^\s*(\w+)[ \t]*=(.*)", _text(file), re.MULTILINE):
                for variable in (prefix + name, prefix + name.removeprefix("prte_")):
                    settings[variable] = value.strip()
        # A list of hosts in this file is used automatically.
        for file in folder.glob("*-default-hostfile"):
            if re.search(r"^\s*[^\s#]", _text(file), re.MULTILINE):
                settings[DEFAULT_HOSTS] = str(file)
    return settings


def _text(file: Path) -> str:
    """The contents of a file; empty if it cannot be read."""
    try:
        return file.expanduser().read_text(errors="replace")
    except (OSError, RuntimeError):
        return ""


def set_folders() -> None:
    """Sets HOME and TMPDIR if they are missing or wrong, since MPI does not start without them.

    Raises:
        FileNotFoundError: if there is no writeable folder for temporary files.
    """
    home = os.path.expanduser("~")
    os.environ.setdefault("HOME", home if home != "~" else "/")
    temporary = tempfile.gettempdir()
    if os.environ.get("TMPDIR", "/tmp") != temporary:
        os.environ["TMPDIR"] = temporary


def set_defaults() -> None:
    """Makes the settings that the user has not made, for this process, before it starts MPI."""
    set_folders()
    usual = dict(OPEN_MPI)
    if inner := _inner_networks():
        usual[NOT_NETWORKS] = ",".join([_NEVER_NETWORKS, *inner])
    missing = usual.keys() - os.environ.keys()
    if missing:
        mpirun = Path(find_program("mpirun") or sys.executable)
        given = {**settings_in_files(mpirun, ["ompi_info"]), **os.environ}
        if NETWORKS in given:
            missing.discard(NOT_NETWORKS)
        os.environ.update({name: usual[name] for name in missing - given.keys()})


def spread_messages() -> int:
    """Makes Open MPI use as many connections as the user asks for, before it starts.

    Returns:
        Their number; 1 without such a request.

    Raises:
        ValueError: for an invalid number, or if the program has started MPI itself.
    """
    given = os.environ.get(CONNECTIONS) or "1"
    # Of an even number, Open MPI would use only every second one.
    if not given.isdecimal() or int(given) not in range(1, 32, 2):
        raise ValueError(f"{CONNECTIONS} must be an odd number from 1 to 31, got {given!r}")
    if int(given) == 1:
        return 1
    if "mpi4py.MPI" in sys.modules:
        raise ValueError(f"with {CONNECTIONS}, call localsgd.world() before importing mpi4py.MPI")
    os.environ[_LINKS] = given
    # Short messages take only the connections with the lowest latency. By default that is 100 for
    # the first of a network, and 200 for the others.
    for _, network in socket.if_nameindex():
        for link in range(1, int(given)):
            os.environ[f"OMPI_MCA_btl_tcp_latency_{network}:{link}"] = "100"
    return int(given)


def _inner_networks() -> list[str]:
    """The networks of this host's containers and virtual machines, such as docker0.

    Other hosts may have a network with the same addresses, and MPI would connect to the wrong host.
    """
    networks = Path("/sys/class/net")
    found = []
    for bridge in networks.glob("*/bridge"):
        ports = [networks / port.name for port in bridge.parent.glob("brif/*")]
        # Ignores bridges that contain a device, or a network with one, such as a bond.
        if not any((port / "device").exists() or any(port.glob("lower_*")) for port in ports):
            found.append(bridge.parent.name)
    return sorted(found)


@cache
def _told_folder(mpirun: Path, program: str) -> Path | None:
    """The folder of the configuration files, according to the installation."""
    path = f"{mpirun.resolve().parent}{os.pathsep}{os.environ.get('PATH', '')}"
    found = shutil.which(program, path=path)
    if found is None:
        return None
    words = [found, "--path", "sysconfdir"]
    told = subprocess.run(words, capture_output=True, text=True, check=False)
    folder = told.stdout.partition(":")[2].strip()
    return Path(folder) if folder else None


def find_program(name: str) -> str | None:
    """A program of this Python environment, activated or not, or else the one on the path."""
    own = str(Path(sys.prefix) / "bin")
    return shutil.which(name, path=own) or shutil.which(name)
