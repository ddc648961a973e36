"""What a job is told before it starts, and which settings of the user stand."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from cli.jobs import SHARED, run, script
from integration.on_hosts import interpreter
from localsgd.cli.connections import port_variables
from localsgd.cli.launcher import ALLOCATIONS, MAPPING, PLACEMENT, Mpirun, find_mpirun
from localsgd.cli.messages import LaunchError, Misused
from localsgd.comm.transports import OPEN_MPI

# Prints what a rank sees as one line, short enough to be written to a pipe at once.
REPORT = """
names = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "OMPI_MCA_osc", "LOCALSGD_HOSTS")
folder = os.environ.get("OMPI_MCA_btl_sm_backing_directory", "")
world.Barrier()
files = sorted(name[:11] for name in os.listdir(folder)) if folder else []
world.Barrier()
said = {"arguments": sys.argv[1:], "folder": folder, "files": files}
said["settings"] = {name: os.environ.get(name) for name in names}
os.write(1, f"{json.dumps(said)}\\n".encode())
"""


@pytest.fixture(scope="module")
def seen(tmp_path_factory: pytest.TempPathFactory) -> dict[str, dict[str, Any]]:
    """What the ranks of one job see, by the tag that begins their line."""
    path = script(tmp_path_factory.mktemp("job"), REPORT)
    own = {"OMP_NUM_THREADS": "2", "OMPI_MCA_osc": "^rdma"}
    options = ["-n", "3", "--layout", "2+1", "--tag-output"]
    ended = run("run", *options, path, "--lr", "0.1", "-v", environment=own)
    assert ended.returncode == 0, ended.stderr
    lines = [line.partition("{") for line in ended.stdout.splitlines()]
    return {tag: json.loads(brace + rest) for tag, brace, rest in lines}


@pytest.mark.long
def test_lines_begin_with_their_rank_on_request(seen: dict[str, dict[str, Any]]) -> None:
    assert [tag[:3] for tag in sorted(seen)] == ["[0]", "[1]", "[2]"]


def test_a_script_gets_its_arguments(seen: dict[str, dict[str, Any]]) -> None:
    assert [said["arguments"] for said in seen.values()] == [["--lr", "0.1", "-v"]] * 3


def test_blas_has_one_thread_a_rank_unless_the_user_wants_more(
    seen: dict[str, dict[str, Any]],
) -> None:
    """Other settings of the user stand as well, and the layout reaches the ranks."""
    for said in seen.values():
        assert said["settings"] == {
            "OMP_NUM_THREADS": "2",
            "OPENBLAS_NUM_THREADS": "1",
            "OMPI_MCA_osc": "^rdma",
            "LOCALSGD_HOSTS": "2+1",
        }


def test_a_job_has_a_folder_of_its_own_for_segments(seen: dict[str, dict[str, Any]]) -> None:
    (folder,) = {said["folder"] for said in seen.values()}
    assert Path(folder).parent == SHARED and not Path(folder).exists()
    assert [said["files"] for said in seen.values()] == [["sm_segment."] * 3] * 3


def test_a_module_on_named_hosts_gets_its_arguments_and_the_settings(tmp_path: Path) -> None:
    """The host is this machine; the arguments are some that the launcher itself understands."""
    (tmp_path / "trainer.py").write_text(
        "import os, sys\n"
        "said = sys.argv[1:], os.environ['OPENBLAS_NUM_THREADS'], os.environ['LOCALSGD_HOSTS']\n"
        "os.write(1, f'{said}\\n'.encode())"
    )
    ended = run(
        *("run", "-n", "2", "--hosts", "localhost:2", "-m", "trainer", "-n", "5"),
        environment={"PYTHONPATH": str(tmp_path), "LOCALSGD_HOSTS": "1+1"},
    )
    assert ended.stdout == "(['-n', '5'], '1', '1+1')\n" * 2, ended.stderr


def test_placement_of_the_user_stands(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ranks do not see these variables: the launcher that they are for takes them out."""
    own = {
        "PRTE_MCA_hwloc_default_binding_policy": "core",
        "PRTE_MCA_rmaps_default_mapping_policy": "ppr:1:node",
    }
    for name, value in own.items():
        monkeypatch.setenv(name, value)
    job = find_mpirun().job(["true"], 2)
    assert {name: job.environment[name] for name in own} == own


@pytest.mark.parametrize(
    ("library", "words"),
    [
        ("openmpi", ["--rank-by", "a b", "--map-by", "", "--bind-to", "'", "--runtime-options"]),
        ("openmpi", ["--pmixmca", "name", "$value"]),
        ("openmpi", ["--separator", ":", "--lr", "0.1"]),
        ("mpich", ["--separator", ":"]),
    ],
)
def test_a_program_gets_words_that_mpirun_would_take(tmp_path, library, words):
    (program := tmp_path / "job.py").write_text("import json, sys\nprint(json.dumps(sys.argv[1:]))")
    ended = run("run", "-n", "1", str(program), *words, python=interpreter(library))
    assert (ended.returncode, ended.stdout.strip()) == (0, json.dumps(words)), ended.stderr


def test_a_job_on_one_host_uses_no_other_network(monkeypatch: pytest.MonkeyPatch) -> None:
    """As Debian's and conda's Open MPI warn of the others, some fifty times a job."""
    name, mpirun = "OMPI_MCA_btl_tcp_if_include", Mpirun(Path("/opt/mpirun"), "Open MPI", 5)
    for variable in (name, "OMPI_MCA_btl_tcp_if_exclude", *ALLOCATIONS):
        monkeypatch.delenv(variable, raising=False)
    assert mpirun.job(["true"], 2).environment[name] == "127.0.0.1/8"
    assert name not in mpirun.job(["true"], 2, hosts="a:1,b:1").environment
    monkeypatch.setenv(name, "eth0")
    assert mpirun.job(["true"], 2).environment[name] == "eth0"


def test_open_mpi_4_is_told_in_its_own_words() -> None:
    """As tried with version 4.1.4; it knows neither PRTE_MCA_ variables nor --output."""
    job = Mpirun(Path("mpirun"), "Open MPI", 4).job(["true"], 2, tag_output=True)
    assert job.command == ("mpirun", "-n", "2", "--tag-output", "true")
    assert job.environment["OMPI_MCA_rmaps_base_oversubscribe"] == "1"
    assert job.environment["OMPI_MCA_hwloc_base_binding_policy"] == "none"


def test_a_job_that_is_to_survive_needs_a_library_that_can() -> None:
    job = Mpirun(Path("mpirun"), "Open MPI", 5).job(["true"], 2, fault_tolerant=True)
    assert "--with-ft ulfm --mca coll ^han" in " ".join(job.command)
    assert job.environment["LOCALSGD_FAULT_TOLERANT"] == "1"
    # A program that imports mpi4py before this package would hang at its end, after a loss.
    assert job.environment["MPI4PY_RC_FINALIZE"] == "0"
    for other in (Mpirun(Path("mpirun"), "Open MPI", 4), Mpirun(Path("mpirun"), "MPICH", 5)):
        with pytest.raises(LaunchError, match=f"Open MPI 5 or later, got {other.library}"):
            other.job(["true"], 2, fault_tolerant=True)


def test_settings_in_files_stand(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """MPI prefers variables to files, of the user and of the installation: none may be set."""
    for name in ("OMPI_MCA_btl", "OMPI_MCA_osc"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    mpirun = Mpirun(tmp_path / "bin" / "mpirun", "Open MPI", 5)
    before = mpirun.job(["true"], 2).environment
    assert (before["OMPI_MCA_btl"], before["OMPI_MCA_osc"]) == ("^ofi", "^ucx")
    for name, line in (
        ("etc/openmpi-mca-params.conf", "btl = self,sm,tcp\n"),
        (".openmpi/mca-params.conf", "# mine\nosc = sm\n"),
    ):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(line)
    after = mpirun.job(["true"], 2).environment
    assert {*before} - {*after} == {"OMPI_MCA_btl", "OMPI_MCA_osc"}


def test_settings_of_a_system_package_stand(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Debian's and Fedora's keep their files below /etc, and a list of hosts with them."""
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in (*OPEN_MPI, *PLACEMENT):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "bin").mkdir()
    for program, name, line in (
        ("ompi_info", "openmpi-mca-params.conf", "btl = ^uct,openib,ofi\nosc=^ucx,pt2pt\n"),
        ("prte_info", "prte-mca-params.conf", "prte_hwloc_default_binding_policy = core\n"),
        ("pmix_info", "pmix-mca-params.conf", "rmaps_default_mapping_policy = ppr:1:node\n"),
    ):
        (tmp_path / program).mkdir()
        (tmp_path / program / name).write_text(line)
        tells = tmp_path / "bin" / program
        tells.write_text(f"#!/bin/sh\necho '   Sysconfdir: {tmp_path / program}'\n")
        tells.chmod(0o755)
    hosts = tmp_path / "prte_info" / "prte-default-hostfile"
    hosts.write_text("# none\n")
    mpirun = Mpirun(tmp_path / "bin" / "mpirun", "Open MPI", 5)
    job = mpirun.job(["true"], 2)
    assert {*OPEN_MPI, *PLACEMENT} - {*job.environment} == {
        "OMPI_MCA_btl",
        "OMPI_MCA_osc",
        "PRTE_MCA_hwloc_default_binding_policy",
        "PRTE_MCA_rmaps_default_mapping_policy",
    }
    # With more ranks than cores allowed, PRRTE would not bind any.
    (tmp_path / "pmix_info" / "pmix-mca-params.conf").unlink()
    assert mpirun.job(["true"], 2).environment[MAPPING] == "slot"
    assert "-x" not in job.command
    hosts.write_text("# all\nnode1 slots=4\n")
    assert "-x" in mpirun.job(["true"], 2).command


def test_other_hosts_get_the_environment_of_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    """Open MPI passes on only what it is told to, also to hosts that a batch system names."""
    monkeypatch.setenv("RUN_LR", "0.01")
    monkeypatch.setenv("SLURM_NODEID", "0")
    mpirun = Mpirun(Path("mpirun"), "Open MPI", 5)
    on_named = mpirun.job(["true"], 2, hosts="a:1,b:1").command
    assert "RUN_LR" not in mpirun.job(["true"], 2).command
    monkeypatch.setenv("PBS_NODEFILE", "nodes")
    for command in (on_named, mpirun.job(["true"], 2).command):
        assert command[command.index("RUN_LR") - 1] == "-x"
        assert {"PATH", "OMP_NUM_THREADS"} <= {*command}
        assert not {"PWD", "SLURM_NODEID", "PBS_NODEFILE"} & {*command}


@pytest.mark.parametrize("name", ["CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"])
def test_each_host_of_a_batch_job_keeps_its_own_gpus(name, monkeypatch):
    monkeypatch.setenv(name, "2,3")
    mpirun = Mpirun(Path("mpirun"), "Open MPI", 5)
    assert name in mpirun.job(["true"], 2, hosts="a:1,b:1").command
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    job = mpirun.job(["true"], 2)
    assert name not in job.command and job.environment[name] == "2,3"


@pytest.mark.parametrize(
    ("library", "variables", "expected"),
    [
        ("Open MPI", {"PBS_NODEFILE": "nodes"}, True),
        ("Open MPI", {"SLURM_JOB_ID": "7"}, False),
        ("Open MPI", {"SLURM_JOB_ID": "7", "OMPI_MCA_plm": "rsh"}, True),
        ("Open MPI", {"PE_HOSTFILE": "nodes"}, False),
        ("Open MPI", {"PE_HOSTFILE": "nodes", "PRTE_MCA_plm_ssh_agent": "ssh"}, True),
        ("MPICH", {"PBS_NODEFILE": "nodes"}, True),
        ("MPICH", {"SLURM_JOB_ID": "7"}, False),
        ("MPICH", {"SLURM_JOB_ID": "7", "HYDRA_BOOTSTRAP": "ssh"}, True),
        ("MPICH", {"HYDRA_LAUNCHER": "fork"}, False),
    ],
)
def test_ssh_is_replaced_wherever_mpirun_may_use_it(library, variables, expected, monkeypatch):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert Mpirun(Path("mpirun"), library, 5, ("ssh", "fork", "slurm")).may_use_ssh == expected


def test_one_range_of_ports_is_divided_between_launcher_mpi_and_localsgd() -> None:
    open_mpi = Mpirun(Path("mpirun"), "Open MPI", 5)
    assert port_variables("50000-50099", open_mpi) == {
        "PRTE_MCA_oob_tcp_dynamic_ipv4_ports": "50000-50009",
        "OMPI_MCA_btl_tcp_port_min_v4": "50010",
        "OMPI_MCA_btl_tcp_port_range_v4": "45",
        "LOCALSGD_PORTS": "50055-50099",
    }
    for wrong in ("50000-50003", "many"):
        with pytest.raises(Misused, match=f"--ports must .* got '{wrong}'"):
            port_variables(wrong, open_mpi)
