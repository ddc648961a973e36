"""docs/cluster.md and docs/reference.md: launches on this machine, and the variables."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from integration.on_hosts import hosts_up, interpreter
from localsgd.cli import launcher
from support.pages import PAGES, ROOT, blocks, commands
from support.watchdog import run_program
from testbed.enter import AGENT
from testbed.launch import Library, settings

pytestmark = pytest.mark.long

PAGE = ROOT / "docs/cluster.md"
SETTINGS = (ROOT / "docs/reference.md").read_text()
TRAINING = Path(__file__).parent / "support/regression.py"
NODES = "node1:2,node2:2"
LEARNED = "4 workers on hosts 2+2: [1. 2. 3.]\n"
# localsgd sets these for its own processes, so the manual leaves them out.
INTERNAL_VARIABLES = {
    "LOCALSGD_RUNS",
    "LOCALSGD_CALLED",
    "LOCALSGD_DOOR",
    "LOCALSGD_ERRORS",
    "LOCALSGD_FAULT_TOLERANT",
    "LOCALSGD_INPUT",
    "LOCALSGD_INPUT_END",
    "LOCALSGD_JOB",
    "LOCALSGD_NETWORK",
    "LOCALSGD_PARENT",
    "LOCALSGD_RANK",
    "LOCALSGD_REPLAY_NOTES",
    "LOCALSGD_REPLAY_SITE",
    "LOCALSGD_RESPAWN",
    "LOCALSGD_STARTER",
    "LOCALSGD_TERMINAL",
    "LOCALSGD_TORCHRUN",
    "LOCALSGD_WRAP",
}


@pytest.fixture
def job(tmp_path: Path) -> Path:
    shutil.copy(TRAINING, tmp_path / "train.py")
    return tmp_path


def only(start: str) -> str:
    """The one command of the page that begins so."""
    (line,) = [line for line in commands(PAGE) if line.startswith(start)]
    return line


@pytest.mark.parametrize(
    ("start", "library", "listed"),
    [
        ("localsgd run -n 4 --hosts", "openmpi", ""),
        ("localsgd run -n 4 --hostfile", "openmpi", "h0 slots=2\nh1 slots=2\n"),
        ("mpirun --hostfile", "openmpi", "h0 slots=2\nh1 slots=2\n"),
        ("mpirun -f", "mpich", "h0:2\nh1:2\n"),
    ],
)
def test_launches_on_two_hosts(
    job: Path, monkeypatch: pytest.MonkeyPatch, start: str, library: Library, listed: str
) -> None:
    """Python is not on the path of the second host, as in a virtual environment."""
    python = Path(interpreter(library))
    monkeypatch.chdir(job)
    (job / "hosts.txt").write_text(listed)
    ssh = job / "ssh"
    ssh.write_text(f'#!/bin/sh\nexec {AGENT} "$@"\n')
    ssh.chmod(0o755)
    variables = {**settings(library), "PATH": f"{job}:{python.parent}:/usr/bin:/bin"}
    variables.pop("OMPI_MCA_btl_tcp_if_include", None)
    with hosts_up([2, 2]) as hosts:
        line = shlex.split(only(start).replace(NODES, "h0:2,h1:2"))
        ended = hosts.run_on(0, line, timeout_s=60.0, env=variables)
    assert (ended.returncode, ended.stdout) == (0, LEARNED), ended.stderr


def test_a_clusters_layout_on_one_machine(job: Path) -> None:
    line = "localsgd run -n 4 --layout 2+2 train.py"
    assert f"`{line}`" in PAGE.read_text()
    ended = run_program([sys.executable, "-m", "localsgd.cli", *shlex.split(line)[1:]], cwd=job)
    assert (ended.returncode, ended.stdout) == (0, LEARNED)


def test_batch_scripts_are_valid() -> None:
    """Slurm runs them in ``tests/slurm``."""
    scripts = [block for page in PAGES for block in blocks(page, "bash") if block.startswith("#!")]
    assert scripts
    for script in scripts:
        subprocess.run(["bash", "-n"], input=script, text=True, check=True)
        directives = re.findall(r"^#SBATCH (.*)", script, re.MULTILINE)
        assert all(re.fullmatch(r"--[a-z-]+(=\S+)?", directive) for directive in directives)
        assert len(directives) == script.count("#SBATCH")


def test_the_page_lists_everything_that_the_launcher_sets() -> None:
    """Variables that the library itself sets as well are marked with a star."""
    section = SETTINGS.partition("## Set by the launcher")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (.*`.*?) \|", section, re.MULTILINE)
    settings = [
        launcher.BLAS,
        launcher.OPEN_MPI,
        launcher.PLACEMENT,
        launcher.PLACEMENT_BEFORE_5,
        launcher.AS_ROOT,
        launcher.MPICH,
    ]
    expected = {f"{name}={value}" for group in settings for name, value in group.items()}
    expected.add("PYTHONPATH")
    assert set(re.findall(r"`([^`]+)`", " ".join(rows))) == expected
    starred = {f"{name}={value}" for name, value in launcher.OPEN_MPI.items()}
    marked = " ".join(row for row in rows if row.endswith("*"))
    assert set(re.findall(r"`([^`]+)`", marked)) == starred


def test_the_page_lists_every_public_variable_of_the_code_and_no_other() -> None:
    sources = "".join(
        path.read_text() for path in [*ROOT.glob("comm/**/*.py"), *ROOT.glob("localsgd/**/*.py")]
    )
    variables = set(re.findall(r'"(LOCALSGD_\w+)"', sources))
    assert variables == set(re.findall(r"LOCALSGD_\w+", SETTINGS)) | INTERNAL_VARIABLES
    for page in PAGES:
        assert set(re.findall(r"LOCALSGD_[A-Z_]*[A-Z]", page.read_text())) <= variables, page


def test_a_silent_rank_is_described_as_on_the_page(job: Path) -> None:
    """With a deadline of 5 seconds instead of 60."""
    (job / "train.py").write_text(
        "import threading\n"
        "import localsgd\n"
        "from mpi4py import MPI\n"
        "MPI.COMM_WORLD.Barrier()\n"
        "comm = localsgd.world(deadline_s=5)\n"
        "comm.barrier()\n"
        "if comm.rank == 2:\n"
        "    threading.Event().wait()\n"
        "comm.barrier()\n"
    )
    ended = run_program(
        [sys.executable, "-m", "localsgd.cli", "run", "-n", "3", "train.py"], cwd=job
    )
    assert ended.returncode != 0
    page = " ".join(PAGE.read_text().split())
    promised = re.search(r"`(waited .*?)`", page)
    assert promised is not None
    pattern = re.escape(promised[1].replace("deadline 60 s", "deadline 5 s"))
    for number, digits in {r"60\.0": r"\d+\.\d", "60": r"\d+", "5341": r"\d+"}.items():
        pattern = pattern.replace(number, digits)
    assert re.search(pattern, ended.stderr), ended.stderr
    assert ended.stderr.count("has waited") == 1
