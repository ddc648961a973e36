"""Runs the small programs in ``jobs/`` on two ranks, and compares their results with a release's.

A file there is one job. Its public functions are the programs; they run in their order, and return
numbers, texts and lists. To store what a release gives, put its package on the path:

    PYTHONPATH=RELEASE:tests python -m released.programs tests/released/NAME JOB
"""

from __future__ import annotations

import json
import math
import os
import runpy
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).parent
LIMIT_S = 600

# Results that differ today, by release and program, with the reason.
CORRECTED = {
    ("58ef1dd", "a_child_process_is_no_rank"): "the child took the place of its parent",
    ("4fa9198", "diloco"): "a flush took another outer step",
    ("4fa9198", "workers_wait_after_end_training"): "pad_across_processes did not pad",
    ("4fa9198", "a_trainer_logs_its_loss"): "it was the loss of one worker",
    ("d0c7cda", "a_trainer_logs_its_loss"): "it was the loss of one worker",
}
# Programs for which releases gave different results, so that only the later one can be kept.
CONFLICTS = {
    (release, name): "once a class has trained, frameworks see all workers; rank 0 warns"
    for release in ("4fa9198", "d0c7cda")
    for name in (
        "torchmetrics_after_training",
        "saving_a_pretrained_model_after_training",
        "a_plain_trainer_after_training",
    )
}


def results_of(job: str, *, tolerant: bool = False) -> tuple[dict[str, list], str]:
    """The result of each program on each rank, and what the job wrote to standard error.

    Args:
        tolerant: whether to leave out programs that fail, as some do in some releases.
    """
    with tempfile.TemporaryDirectory() as folder:
        launch = [sys.executable, "-m", "localsgd.cli", "run", "-n", "2", "--", sys.executable]
        ended = subprocess.run(
            [*launch, "-m", "released.programs", "--rank", job, str(int(tolerant))],
            cwd=folder,
            env={**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": _path()},
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
            check=False,
        )
        assert ended.returncode == 0, ended.stderr
        ranks = [json.loads(Path(folder, f"results-{rank}.json").read_text()) for rank in (0, 1)]
    names = [name for name in ranks[0] if name in ranks[1]]
    return {name: [own[name] for own in ranks] for name in names}, ended.stderr


def require_released_results(job: str) -> str:
    """Raises AssertionError unless a job gives what every release gave; returns what it printed."""
    found, printed = results_of(job)
    paths = sorted(HERE.glob(f"*/results/{job}.json"))
    stored = {path.parts[-3]: json.loads(path.read_text()) for path in paths}
    assert found.keys() == {name for results in stored.values() for name in results}
    for release, results in stored.items():
        for name, wanted in results.items():
            is_excepted = (release, name) in CORRECTED | CONFLICTS
            is_same = _is_close(found[name], wanted)
            assert is_same != is_excepted, f"{name} gave {wanted} in {release}, now {found[name]}"
    return printed


def _is_close(found, wanted) -> bool:
    """Another processor may round differently."""
    if isinstance(found, list) and isinstance(wanted, list):
        return len(found) == len(wanted) and all(map(_is_close, found, wanted))
    if isinstance(found, float) and isinstance(wanted, float):
        return math.isclose(found, wanted, rel_tol=1e-5, abs_tol=1e-6)
    return found == wanted


def _path() -> str:
    given = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    return os.pathsep.join([*map(os.path.abspath, given), str(HERE.parent)])


def _run_rank(job: str, *, tolerant: bool) -> None:
    import localsgd

    rank, results = localsgd.world().rank, {}
    for name, program in runpy.run_path(str(HERE / f"jobs/{job}.py"), run_name=job).items():
        if callable(program) and program.__module__ == job and name[0].islower():
            try:
                results[name] = program()
            except Exception as error:
                if not tolerant:
                    raise
                print(f"without {name}: {error!r}", file=sys.stderr)
    Path(f"results-{rank}.json").write_text(json.dumps(results))


if __name__ == "__main__" and sys.argv[1] == "--rank":
    _run_rank(sys.argv[2], tolerant=sys.argv[3] == "1")
elif __name__ == "__main__":
    results, printed = results_of(sys.argv[2], tolerant=True)
    print(*(line for line in printed.splitlines() if "without " in line), sep="\n")
    target = Path(sys.argv[1], "results", f"{sys.argv[2]}.json")
    target.parent.mkdir(exist_ok=True)
    lines = [f"{json.dumps(name)}: {json.dumps(it)}" for name, it in results.items()]
    target.write_text("{\n" + ",\n".join(lines) + "\n}\n")
