"""Runs the programs of ``ddp_programs/``, which know nothing of localsgd, with and without wrap."""

from __future__ import annotations

import json
import os
import sys
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path

import pytest

from support.forked import TORCH, fork_ranks, free_port, torchrun_variables
from support.watchdog import JOB_S

PROGRAMS = Path(__file__).parents[1] / "ddp_programs"
WRAP = [sys.executable, "-m", "localsgd.cli", "wrap"]
SYNCHRONOUS = {"LOCALSGD_WRAP": json.dumps({"settings": {}})}
LOCAL_STEPS = {"LOCALSGD_WRAP": json.dumps({"synchronous": False})}
# The choice on a slow link: without options, and with --local-steps.
REHEARSAL = {"LOCALSGD_SLOW_LINK": "1"}
SLOW_LINK = {**REHEARSAL, **LOCAL_STEPS}


def fixed(**setting):
    """The variable of ``--settings`` with one setting from the start."""
    return {"LOCALSGD_WRAP": json.dumps({"settings": {0: setting}})}


def environment(**variables):
    """For a job of two ranks on loopback, which count as two hosts."""
    return {
        **os.environ,
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "LOCALSGD_HOSTS": "1+1",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": free_port(),
        "HF_HUB_DISABLE_TELEMETRY": "1",
        **variables,
    }


@dataclass
class Job:
    """A program with its arguments, the folder in which it runs, and afterwards how it ended.

    ``hosts`` such as ``"2+1"`` are nodes of torchrun. The default is one node with two ranks, which
    only localsgd takes for two hosts.
    """

    words: list[str]
    folder: Path
    variables: dict[str, str] = field(default_factory=dict)
    hosts: str = "2"
    codes: list[int] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    @property
    def said(self):
        return "".join(self.errors)

    def result(self, name="result.pt"):
        assert {*self.codes} == {0}, self.said
        return import_module("torch").load(self.folder / name)

    def results(self):
        assert {*self.codes} == {0}, self.said
        return results_in(self.folder, self.said)


def run_forked(jobs, *, wrapped, imports=(), limit_s=JOB_S):
    """Runs jobs one after the other; ``imports`` are further modules that they all need."""
    modules = [*TORCH, *imports, *["localsgd.wrap.job"] * wrapped]
    # torch's reducer deadlocks if it frees a gloo group whose threads still hold tensors.
    options = {
        "imports": modules,
        "prefix": WRAP * wrapped,
        "finalize": wrapped,
        "limit_s": limit_s,
    }
    for job in jobs:
        job.folder.mkdir(exist_ok=True)
        layout = {"LOCALSGD_HOSTS": "1+1"} if job.hosts == "2" else {}
        ranks = [{**it, **layout, **job.variables} for it in torchrun_variables(job.hosts)]
        program, *arguments = job.words
        ended = fork_ranks([PROGRAMS / program, *arguments], ranks, cwd=job.folder, **options)
        job.codes = [it.returncode for it in ended]
        job.errors = [it.stdout + it.stderr for it in ended]


def run_ported(way, program, names, folder, settings=None, limit_s=JOB_S):
    """Runs programs with "AutoSGD" or "attach"; without settings, as on a slow link."""
    variables = SLOW_LINK if settings is None else {"SETTINGS": json.dumps(settings)}
    if way == "attach":
        pytest.importorskip("accelerate")
    job = Job(["../support/ported_programs.py", way, program, *names], folder, variables)
    run_forked([job], wrapped=False, imports=["accelerate"] * (way == "attach"), limit_s=limit_s)
    return job


def assert_switches(folder, hosts, *arguments):
    """Takes every way between exact steps, gradients in 8 bits, and local steps."""
    settings = {3: {"period": 2}, 6: {}, 9: {"bits": 8}, 12: {"period": 2}, 15: {"bits": 8}}
    variables = {"LOCALSGD_WRAP": json.dumps({"settings": settings})}
    run_forked([job := Job(["switches.py", *arguments], folder, variables, hosts)], wrapped=True)
    of_hosts = {"1+1": [1, 2], "2+1": [1.5, 1.5, 3], "2+2": [1.5, 1.5, 3.5, 3.5]}[hosts]
    exact = pytest.approx((len(of_hosts) + 1) / 2)
    # Two bits of mantissa.
    rounded = pytest.approx(exact.expected, rel=1 / 8)
    for rank, local in enumerate(of_hosts):
        means = [exact, local, exact, rounded, local, rounded]
        for name, found in job.result(f"gradients-{rank}.pt").items():
            assert found == [[it, it] for it in means for _ in range(3)], (name, rank, found)


def assert_no_fallback(said):
    """A job whose rounds have no effect also learns, since it goes back to averaging gradients."""
    assert "workers average their gradients in every step" not in said, said


def results_in(folder, said):
    """What ``task.save`` has written on the two ranks of a job with this log."""
    assert_no_fallback(said)
    load = import_module("torch").load
    return [load(Path(folder, name)) for name in ("result.pt", "result-1.pt")]


def taught_share(own, ddp):
    """How far a rank has moved the weights that only the other can teach it, relative to DDP."""
    return float(own["foreign"] @ ddp["foreign"] / ddp["foreign"].square().sum())


def assert_like_ddp(ddp, synchronous, local):
    """Gets the results of both ranks in each mode."""
    for of_ddp, of_synchronous, of_local in zip(ddp, synchronous, local, strict=True):
        assert of_synchronous["weights"].equal(of_ddp["weights"])
        assert (of_local["weights"] - of_ddp["weights"]).abs().max() > 1e-3
        # Local steps cost some loss, here most of all because there are few.
        assert of_local["fall"] > 0.75 * of_ddp["fall"]
        # Only one of the two workers moves these weights, and Adam's steps do not make up for it.
        assert taught_share(of_local, of_ddp) > 0.3


def run_signaled(folder, *words, hosts="2", imports=()):
    """Runs ``signaled.py`` with a round every 50 steps; returns each rank's result, and the job."""
    job = Job(["signaled.py", *words], folder, fixed(period=50), hosts)
    run_forked([job], wrapped=True, imports=imports)
    assert {*job.codes} == {0}, job.said
    return [json.loads(it.read_text()) for it in sorted(folder.glob("found-*.json"))], job


def assert_known_gradients(folder, bits, hosts, where, situations):
    """Runs ``known_gradients.py``, whose ranks must get the same bits."""
    job = Job(
        ["known_gradients.py", str(bits), hosts, where, *situations],
        folder,
        fixed(bits=bits),
        hosts,
    )
    run_forked([job], wrapped=True)
    first, *others = (job.result(f"results-{rank}.pt") for rank in range(len(job.codes)))
    for other in others:
        import_module("torch").testing.assert_close(other, first, rtol=0, atol=0)
