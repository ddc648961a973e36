"""Runs the workers of a benchmark: MPI jobs on this machine, or on hosts of a testbed."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.report import Report
from testbed import Hosts
from testbed.launch import Library, library_of

ROOT = Path(__file__).resolve().parent.parent
LIMIT_S = 400.0
_WORKER = "--worker"


def pythons() -> dict[Library, Path]:
    """The interpreters of environments with an MPI library: this one, and one with MPICH."""
    found: dict[Library, Path] = {}
    other = os.environ.get("LOCALSGD_MPICH_PYTHON", ROOT / ".venv-bench-mpich/bin/python")
    for python in (Path(sys.executable), Path(other)):
        mpirun = python.with_name("mpirun")
        if mpirun.exists():
            found.setdefault(library_of(mpirun), python)
    return found


def run_here(
    module: str, ranks: int, options: Mapping[str, Any], library: Library = "openmpi"
) -> Any:
    """What rank 0 of a job on this machine returned.

    Raises:
        RuntimeError: with the job's output, if it failed.
    """
    python = pythons()[library]
    placing = ["--oversubscribe", "--bind-to", "none"] if library == "openmpi" else []
    launch = [str(python.with_name("mpirun")), *placing, "-n", str(ranks)]
    root = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    command = [*launch, *_command(python, module, options)]
    return _answer(_run(command, root))


def run_on_hosts(
    module: str,
    ranks: Sequence[int],
    rate_gbit: float | None,
    options: Mapping[str, Any],
    library: Library = "openmpi",
    *,
    delay_s: float = 0.0,
    kernel: Mapping[str, str] | None = None,
    env: Mapping[str, str] | None = None,
) -> Any:
    """What rank 0 of a job on hosts of a testbed returned; ``delay_s`` as ``Hosts`` has it.

    Args:
        kernel, env: settings of the hosts' kernels, and variables of the ranks.

    Raises:
        NotAvailable: if this system cannot have a testbed.
        RuntimeError: as ``run_here``.
    """
    python = pythons()[library]
    with Hosts(ranks, rate_gbit=rate_gbit, delay_s=delay_s) as hosts:
        hosts.configure(kernel or {})
        return _answer(hosts.run(_command(python, module, options), timeout_s=LIMIT_S, env=env))


def script(
    measure: Callable[[int], Report],
    worker: Callable[[Mapping[str, Any]], Any],
    rounds: int,
) -> None:
    """The body of every script: measures and prints, or works where ``run_…`` started it.

    Args:
        measure: ``measure(rounds)``, in the process that a person started.
        worker: ``worker(options)``, on every rank; what it returns on rank 0 comes back.
        rounds: turns of every way, unless ``--rounds`` gives another number.
    """
    if work_if_started(worker):
        return
    words = sys.argv[1:]
    report = measure(int(words[1]) if words[:1] == ["--rounds"] else rounds)
    print(report.markdown())
    if "LOCALSGD_BENCH_JSON" in os.environ:
        Path(os.environ["LOCALSGD_BENCH_JSON"]).write_text(json.dumps(report.as_json()))


def work_if_started(worker: Callable[[Mapping[str, Any]], Any]) -> bool:
    """Runs the worker if ``run_…`` has started this process; returns whether it has."""
    if sys.argv[1:2] != [_WORKER]:
        return False
    answer = worker(json.loads(sys.argv[2]))
    if answer is not None:
        print(json.dumps(answer), flush=True)
    return True


def _command(python: Path, module: str, options: Mapping[str, Any]) -> list[str]:
    return [str(python), "-m", module, _WORKER, json.dumps(options)]


def _run(
    command: Sequence[str], environment: Mapping[str, str]
) -> subprocess.CompletedProcess[str]:
    """A job on this machine, with a thread for every worker."""
    threads = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    return subprocess.run(
        command,
        cwd=ROOT,
        env={**os.environ, "GLOO_SOCKET_IFNAME": "lo", **threads, **environment},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )


def _answer(job: subprocess.CompletedProcess[str]) -> Any:
    # Some libraries reset the colors of the terminal when a rank ends.
    lines = job.stdout.replace("\x1b[0m", "").splitlines()
    if job.returncode != 0 or not lines:
        raise RuntimeError(f"{job.args} failed with {job.returncode}:\n{job.stdout}{job.stderr}")
    return json.loads(lines[-1])
