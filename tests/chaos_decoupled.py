"""Chaos where nobody waits: decoupled workers are lost, others come, and all is looked at after it.

python chaos_decoupled.py PLAN is one worker of such a job; ``chaos.py --averager decoupled`` runs
jobs without end.
"""

from __future__ import annotations

import faulthandler
import hashlib
import json
import random
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np

import localsgd
from chaos_job import DEADLINE_S, ENDS, SAYS_AFTER_S, Fate
from chaos_run import Outcome, Run, size_of
from localsgd import Arena, DecoupledDiLoCo, Quorum, optim

LAYOUTS = ("2", "4", "2+2", "3+1", "1+1+1", "2+1")
# What a step takes; and after how long a silent worker is lost.
STEP_S, SILENT_S = 0.25, 3.0
STEPS, COUNT = 30, 20_000


def struck(rng: random.Random) -> Outcome:
    """A job that loses workers at random steps, one of those that came in their place, too.

    At times it loses all who began it: the last of them once it has all its workers again.
    """
    layout = rng.choice(LAYOUTS)
    workers = list(range(size_of(layout)))
    victims = rng.sample(workers, rng.randint(1, len(workers) - 1))
    plan: dict[int | str, dict[str, Any]] = {
        victim: {"step": rng.randint(5, STEPS), "kind": rng.choice(ENDS), "moment": "between"}
        for victim in victims
    }
    if rng.random() < 0.5:
        plan["new"] = {"step": rng.randint(2, 10), "kind": rng.choice(ENDS), "moment": "between"}
    left = set(workers) - set(victims)
    if rng.random() < 0.5:
        plan |= {last: {"kind": rng.choice(ENDS), "moment": "between"} for last in left}
        left = set()
    with tempfile.TemporaryDirectory() as folder:
        run = Run(Path(folder), layout, "decoupled", job=Path(__file__))
        outcome = Outcome("decoupled", [f"{one['kind']}, decoupled" for one in plan.values()])
        outcome.violations += run.start(plan, respawn=True)
        outcome.violations += violations(run, left, len(workers))
        return outcome


def violations(run: Run, left: set[int], size: int) -> list[str]:
    """What is wrong with the reports and the log of a job.

    Args:
        left: those of the first workers that nothing has struck.
        size: how many workers there must be at the end.
    """
    reports, found = run.reports(), list[str]()
    if {number for number in reports if number < size} != left or len(reports) != size:
        return [f"{size} workers must be there, {left} among them, got {[*reports]}: {run.said()}"]
    # Those who came later may go on merging while these rest.
    if len({reports[number]["digest"] for number in left}) > 1:
        found.append("those who were there at the beginning do not have one model")
    for number, report in reports.items():
        if report["longest_s"] > STEP_S:
            found.append(f"worker {number} has waited {report['longest_s']} s in a step")
        # It was 4 at the beginning.
        if report["distance"] > 3:
            found.append(f"worker {number} is {report['distance']} from where all go")
    merges = 0
    for path in (run.folder / "log").glob("owner-*.jsonl"):
        for text in path.read_text().splitlines():
            # Whoever was killed as it wrote has told nobody of that line.
            line = json.loads(text) if text.endswith("}") else {}
            if "who" in line:
                merges += 1
                total = sum(copy["weight"] for copy in line["who"])
                if abs(total - 1) > 1e-9:
                    found.append(f"weights of a merge must sum to 1, got {total}")
    return found if merges else [*found, "nothing was merged"]


def work(plan: dict[str, Any]) -> dict[str, Any]:
    """Trains until all are struck, and as many are there as at the beginning."""
    folder, comm = Path(plan["folder"]), localsgd.world(deadline_s=DEADLINE_S)
    came, over = comm.called is not None, folder / "over"
    arena = Arena({name: np.full(COUNT, 1e6 if came else 5.0, np.float32) for name in "abc"}, comm)
    training = DecoupledDiLoCo(
        optim.SGD(arena, lr=0.1),
        4,
        3,
        # With 0.9, a first merge that comes late is overshot by more than the way there.
        outer_momentum=0.5,
        quorum=Quorum(2, margin=0.5),
        staleness=10**9,
        lost_after_s=SILENT_S,
        log=folder / "log",
    )
    averager, size, faults = training.averager, plan["workers"], plan["faults"]
    number, nap = averager.worker, threading.Event()
    fate = Fate(folder, number + 1000 * came, **faults.get("new" if came else str(number), {}))
    noise, took_s, begun = np.random.default_rng(number), list[float](), averager.step

    def live_that(did: str) -> list[int]:
        live = averager.rule.part.roster.live
        return [worker for worker in live if (folder / f"{did}-{worker}").exists()]

    def all_are_there_again(struck: int) -> bool:
        return len(averager.rule.part.roster.lost) >= struck and len(live_that("trains")) >= size

    def goes_on() -> bool:
        # Once one has ended, the others never see all workers again.
        if came and (averager.rule.part.roster.present or over.exists()):
            return not over.exists()
        # Those that go on without them know nothing of earlier losses.
        return averager.step < STEPS or not all_are_there_again(0 if came else len(faults))

    while averager.step == begun or goes_on():
        late = fate.kind and fate.step is None and averager.rule.begun
        if late and all_are_there_again(sum("step" in fault for fault in faults.values())):
            fate.step = averager.step + 1 - begun
        fate.arm(averager.step + 1 - begun)
        arena.grad.flat[...] = arena.flat - 1 + noise.normal(size=arena.flat.size, scale=0.1)
        # As if a device took it: others get the processor.
        nap.wait(STEP_S)
        before_s = time.monotonic()
        training.step()
        took_s.append(time.monotonic() - before_s)
        (folder / f"trains-{number}").touch()
    training.flush()
    over.touch()
    (folder / f"rests-{number}").touch()
    end_s = time.monotonic() + DEADLINE_S
    # Who came cannot go on without those that were there, and sees only at its next step that they
    # rest.
    while not came and len(live_that("rests")) < size and time.monotonic() < end_s:
        nap.wait(0.01)
    return {
        "number": number,
        "digest": hashlib.sha256(arena.flat).hexdigest(),
        # In the first they meet.
        "longest_s": max(took_s[1:], default=0.0),
        "distance": float(np.abs(arena.flat - 1).max()),
    }


def main(path: str) -> None:
    plan = json.loads(Path(path).read_text())
    faulthandler.dump_traceback_later(SAYS_AFTER_S)
    report = work(plan)
    (Path(plan["folder"]) / f"report-{report['number']}").write_text(json.dumps(report))


if __name__ == "__main__":
    main(sys.argv[1])
