"""Checks that a training saved by an earlier release continues as it did in that release."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from localsgd import run_threads
from released import trainings, write_samples
from support.marked import long
from support.watchdog import WAIT_S

RELEASED = Path(__file__).parent
# Trainings that load, and whose later parameters differ on purpose: by release and name, with the
# reason.
CORRECTED: dict[tuple[str, str], str] = {
    (release, "DiLoCo in bfloat16"): "the mean was rounded before the outer step"
    for release in ("4fa9198", "b2ff26f", "d0c7cda")
} | {
    (release, "directional, compressed"): "RandomK drew other places"
    for release in ("4fa9198", "b2ff26f", "d0c7cda", "f6762daa")
}
CORRECTED |= {
    (release, "low rank, outer SGD"): "low-rank rounds continue without outer momentum"
    for release in ("4fa9198", "b2ff26f", "d0c7cda", "f6762daa", "b60d366c")
}


def releases_with(path: str) -> list[str]:
    """The releases with a file or folder of this name."""
    return sorted(folder.name for folder in RELEASED.iterdir() if (folder / path).exists())


def cases_of(states: Mapping[str, Mapping[str, Any]]) -> list[Any]:
    """Release and name of every sample; ``make test`` runs only the last one of each name."""
    pairs = [(release, name) for release in states for name in states[release]]
    last = {name: release for release, name in pairs}
    return [pair if last[pair[1]] == pair[0] else long(pair)[0] for pair in pairs]


def require_same(
    release: str, name: str, found: Mapping[str, Any], wanted: Mapping[str, Any]
) -> None:
    """Raises AssertionError unless a training ended with the wanted parameters."""
    assert list(found) == list(wanted), name
    if (release, name) in CORRECTED:
        return
    for key, values in wanted.items():
        if name in trainings.APPROXIMATE:
            np.testing.assert_allclose(found[key], values, rtol=1e-4, err_msg=f"{name}: {key}")
        else:
            assert found[key].tobytes() == values.tobytes(), (
                f"{name}: {key} must be {values}, got {found[key]}"
            )


def continue_state_dicts(
    release: str,
    name: str,
    samples: Sequence[Mapping[str, Any]],
    begin: Callable[[str, Any], Any],
) -> None:
    """Loads the state dict of every rank, continues training and compares the parameters."""

    def work(comm: Any) -> None:
        worker, sample = begin(name, comm), samples[comm.rank]
        worker.load(sample["saved"])
        require_same(release, name, trainings.train_to_end(worker), sample["later"])

    run_threads(trainings.RANKS, work, hosts=trainings.HOSTS, deadline_s=WAIT_S)


def continue_checkpoint(
    release: str,
    kind: str,
    samples: Mapping[str, Sequence[Mapping[str, Any]]],
    begin: Callable[[str, Any], Any],
    checkpoints: Callable[..., Any],
    copy: Path,
) -> None:
    """Loads a checkpoint, continues all its trainings and compares their parameters.

    Args:
        kind: "numpy", "plain" or "torch".
        copy: an empty folder; loading writes a lock file, and not into the sample.
    """
    shutil.copytree(RELEASED / release / "checkpoints" / kind, copy, dirs_exist_ok=True)

    def work(comm: Any) -> None:
        workers, notes, saves = write_samples.checkpoint(
            comm, copy, list(samples), begin, checkpoints
        )
        wanted = repr(notes)
        notes.clear()
        assert saves.load() == trainings.SAVED_AFTER
        assert repr(notes) == wanted
        for worker in workers:
            later = samples[worker.name][comm.rank]["later"]
            require_same(release, worker.name, trainings.train_to_end(worker), later)
        saves.close()

    run_threads(trainings.RANKS, work, hosts=trainings.HOSTS, deadline_s=WAIT_S)
