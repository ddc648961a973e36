"""Jobs under ``--restarts`` that meet NaN, kills, full and vanishing disks, and lost hosts.

If all its faults pass, a job must end with the bits of an undisturbed one. If one stays, it may end
with an error instead, and a later job must reach those bits from its last checkpoint. No start but
the first may train from step 0. Full disks and hosts need root.
"""

from __future__ import annotations

import os
import re
import subprocess
import tempfile
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from pathlib import Path

from chaos_hosts import Hosts, start_on
from chaos_restarts_job import FULL, HOST, KILL, NAN, VANISHED, repair
from chaos_run import IS_OPEN_MPI, Outcome, Run, size_of
from soak import Soaked

JOB = Path(__file__).with_name("chaos_restarts_job.py")
LAYOUTS = ["3", "2+1", "1+1", "2+2"]
_KINDS = (KILL, NAN, VANISHED, *([FULL] if os.geteuid() == 0 else []))
# The steps after the checkpoints of steps 4, 8 and 12.
_SPANS = ((5, 6, 7, 8), (9, 10, 11, 12), (13, 14))
_HOST_DEADLINE_S = 8


def unattended(rng, averager):
    """A job on one machine, with up to three faults; the last one may stay."""
    layout = rng.choice(LAYOUTS)
    kinds = rng.sample(_KINDS, rng.randint(1, len(_SPANS)))
    faults = {
        rng.choice(span): draw_fault(rng, kind, layout)
        for kind, span in zip(kinds, _SPANS, strict=False)
    }
    if kinds[-1] != KILL and rng.random() < 1 / 4:
        faults[max(faults)].update(restarts=None, kills=kinds[-1] == VANISHED)
    options = ["--fault-tolerant"] if rng.random() < 1 / 4 and IS_OPEN_MPI else []
    return on_one_machine(layout, averager, faults, rng.random() < 0.5, options)


def draw_fault(rng, kind, layout):
    return {
        "kind": kind,
        "rank": rng.randrange(size_of(layout)),
        "restarts": rng.choice((1, 2)) if kind == VANISHED else 1,
        "kills": kind == KILL or (kind != NAN and rng.random() < 0.6),
    }


def on_one_machine(layout, averager, faults, has_separate_disks, options=()):
    stays = any(fault["restarts"] is None for fault in faults.values())
    with _run(layout, averager, has_separate_disks, is_small=FULL in _kinds_of(faults)) as run:
        # On a busy machine, no save may complete between the faults that pass.
        restarts = max(2, sum(fault["restarts"] or 0 for fault in faults.values())) if stays else 4
        problems = _train(run, faults, "--restarts", str(restarts), *options)
        return _outcome(run, faults, *problems)


def host_returns(rng, averager):
    """A job that needs all its hosts. One reboots, and is back after a try has not found it."""
    layout = rng.choice(LAYOUTS[1:])
    sizes = [*map(int, layout.split("+"))]
    step = rng.choice(_SPANS[0] + _SPANS[1])
    faults = {step: {"kind": HOST, "rank": 0, "restarts": 1, "kills": False}}
    with _run(layout, averager, rng.random() < 0.5) as run, Hosts(sizes) as hosts:
        options = [
            "--restarts",
            4,
            "--min-hosts",
            len(sizes),
            "--host-deadline-s",
            _HOST_DEADLINE_S,
        ]
        job = start_on(hosts, sizes, run, [*map(str, options), *run.job(faults)])
        try:
            run.until(lambda: (run.folder / f"struck-{step}").exists() or _has_ended(job))
            hosts.cut(1)
            # Otherwise its ranks are still there when the link is back.
            if rng.random() < 0.5:
                hosts.kill(1)
            run.until(lambda: " can be used" in run.said() or _has_ended(job))
            hosts.reconnect(1)
            run.until(lambda: _has_ended(job))
            code = job.launcher.poll()
        finally:
            job.end()
        return _outcome(run, faults, code, [])


def _has_ended(job):
    return job.launcher.poll() is not None


def _kinds_of(faults):
    return {fault["kind"] for fault in faults.values()}


@contextmanager
def _run(layout, averager, has_separate_disks, *, is_small=False):
    with tempfile.TemporaryDirectory() as folder, ExitStack() as mounts:
        run = Run(Path(folder), layout, averager, JOB)
        for host in range(layout.count("+") + 1 if has_separate_disks else 1):
            disk = run.folder / f"disk-{host}"
            disk.mkdir()
            if is_small:
                subprocess.run(
                    ["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", disk], check=True
                )
                mounts.callback(subprocess.run, ["umount", disk], check=True)
        yield run


def _train(run, faults, *options):
    """Returns the exit code, None if the job hangs, and what it has left behind."""
    words = ["run", "-n", str(size_of(run.layout)), "--layout", run.layout, *options]
    with (run.folder / "output").open("w") as output:
        job = Soaked.start_command([*words, *run.job(faults)], run.temporary, output=output)
    try:
        run.until(lambda: _has_ended(job))
        code = job.launcher.poll()
        return code, [] if code is None else job.left()
    finally:
        job.end()


def _outcome(run, faults, code, left):
    struck = [fault for step, fault in faults.items() if (run.folder / f"struck-{step}").exists()]
    names = [
        f"{fault['kind']} that {'stays' if fault['restarts'] is None else 'passes'}, with restarts"
        for fault in struck
    ]
    problems = [f"left behind: {left}"] if left else []
    said = run.said()
    if code is None:
        problems.append("it hangs")
    elif code != 0 and all(fault["restarts"] is not None for fault in struck):
        problems.append(f"it ended with {code}, although its faults pass")
    elif code != 0:
        problems += _continue_later(run, struck)
    starts = _starts(run)
    if 0 in starts[1:]:
        problems.append(f"it started over: its starts were at the steps {starts}")
    if not problems and _digests(run) != undisturbed(run.layout, run.averager):
        problems.append("it ended with other bits")
    plan = f"hosts {run.layout}, faults {faults}"
    return Outcome(run.averager, names, [f"{problem}; {plan}: {said}" for problem in problems])


def _continue_later(run, struck):
    """Ends all faults, and trains from the last checkpoint of a job that has failed."""
    saved = re.findall(r"localsgd: saved step (\d+)", (run.folder / "output").read_text())
    for fault in struck:
        repair(run.folder, fault["kind"])
    code, _ = _train(run, {})
    if code != 0:
        return [f"a later job ended with {code}: {run.said()}"]
    # A disk that returns may hide the checkpoints that were saved without it.
    may_hide = any(fault["kind"] == VANISHED and not fault["kills"] for fault in struck)
    if not may_hide and _starts(run)[-1] < int(saved[-1]):
        return [f"step {saved[-1]} was saved, but a later job began at {_starts(run)[-1]}"]
    return []


def _starts(run):
    path = run.folder / "starts"
    return [*map(int, path.read_text().split())] if path.exists() else []


def _digests(run):
    return {rank: report["digest"] for rank, report in run.reports().items()}


@lru_cache
def undisturbed(layout, averager):
    with _run(layout, averager, False) as run:
        if _train(run, {})[0] != 0:
            raise RuntimeError(f"a job without faults failed: {run.said()}")
        return _digests(run)
