"""``save_state`` and ``load_state`` of an ``Accelerator`` whose ranks have different states.

Rank 0 saves in the given folder, and every other rank saves as much in ``rank-1`` and so on below
it. Sharded workers save the model together, as accelerate does, and each rank adds its own shards.
If a host with its own disk lacks a state, all ranks continue from that of rank 0.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
from accelerate import DistributedType, PartialState

from localsgd.checks import agreed
from localsgd.comm.errors import name_ranks
from localsgd.comm.support.log import log
from localsgd.comm.support.patches import patched
from localsgd.frameworks.first_state import state_of_first, without_own_part
from localsgd.frameworks.rank_state import load_rank_state, rank_state
from localsgd.frameworks.stamps import (
    INTERRUPTED,
    new_stamp,
    require_same_run,
    stamp_in,
    variant,
    was_interrupted,
    write_stamp,
)
from localsgd.operations.checkpoint.disks import why_unwritable


def prepare_saving(accelerator: Any) -> None:
    """Agrees on a stamp, since ``save_state`` may not communicate. Collective."""
    comm, project = accelerator.comm, accelerator.project_configuration
    # A worker that joins prepares its objects while the others train.
    if accelerator._stamp or comm.growable or comm.joining:
        return
    accelerator._stamp = new_stamp(comm, None, Path.cwd())
    if project.automatic_checkpoint_naming and project.project_dir:
        problem = why_unwritable(Path(project.project_dir, "checkpoints"), comm)
        if problem and comm.rank == 0:
            log.warning(f"save_state will fail, since {problem}")


def save_state(accelerator: Any, folder: Any, save: Callable[[Any], Any]) -> Any:
    """Saves this rank's state with ``save``, which is accelerate's ``save_state``.

    Collective for sharded workers and with ``automatic_checkpoint_naming``.
    """
    comm, project = accelerator.comm, accelerator.project_configuration
    folder = None if folder is None else Path(folder).expanduser()
    if accelerator.is_fsdp2:
        with patched(accelerator, _optimizers=[]):
            folder = save(folder)
        trainings = accelerator.trainings
        torch.save(rank_state(trainings.models, trainings.optimizers), _shards(folder, comm.rank))
        comm.barrier()
        return folder

    def save_stamped(place: Any) -> Any:
        if not project.automatic_checkpoint_naming:
            # Until it is complete, this state fits no other rank's.
            Path(place).mkdir(parents=True, exist_ok=True)
            write_stamp(Path(place), variant(accelerator._stamp, f"unfinished{comm.rank}"))
        saved = save(place)
        # Ranks need not communicate to tell the saves of a job apart.
        key = os.path.abspath(saved)
        accelerator._save_counts[key] += 1
        write_stamp(Path(saved), variant(accelerator._stamp, accelerator._save_counts[key]))
        return saved

    with alone(accelerator, index=0):
        if project.automatic_checkpoint_naming:
            # Rank 0 chooses the name and deletes old states.
            before = {it: stamp_in(it) for it in _numbered(accelerator) if comm.rank == 0}
            name = str(save_stamped(folder)) if comm.rank == 0 else None
            deleted = {str(it): stamp for it, stamp in before.items() if not it.exists()}
            name, deleted = comm.collect([name, deleted])[0]
            folder = Path(name)
            if comm.rank == 0:
                return folder
            for old in map(Path, deleted):
                if stamp_in(own := _own_folder(old, comm.rank)) == deleted[str(old)]:
                    shutil.rmtree(own, ignore_errors=True)
                # Other ranks on this disk may still have their states there.
                with suppress(OSError):
                    old.rmdir()
        with patched(project, automatic_checkpoint_naming=False):
            return save_stamped(str(_own_folder(folder, comm.rank)))


def load_state(accelerator: Any, folder: Any, load: Callable[[Any], None]) -> None:
    """Loads this rank's state with ``load``, which is accelerate's ``load_state``. Collective."""
    comm, trainings = accelerator.comm, accelerator.trainings

    given = _latest(accelerator) if folder is None else Path(folder).expanduser()
    have = list[bool]()
    if not accelerator.is_fsdp2:
        sees_first = any(given.glob("*.bin")) or any(given.glob("*.safetensors"))
        own = _own_folder(given, comm.rank)
        has_own = comm.rank > 0 and (bool(stamp_in(own)) or _is_finished(given, comm.rank))
        have = comm.collect(sees_first or has_own)
        if folder is None:
            stamps = (stamp_in(_own_folder(it, comm.rank), it) for it in _numbered(accelerator))
            require_same_run(comm, given, stamps)
        stamp = stamp_in(own) if own.is_dir() and have[comm.rank] else None
        is_mixed = was_interrupted(comm, own.absolute(), stamp, Path.cwd())
        # A worker that joins later would not know a stamp.
        may_grow = comm.growable or comm.joining
        accelerator._stamp = "" if may_grow else new_stamp(comm, stamp or "", Path.cwd())
        accelerator._save_counts.clear()
        if is_mixed:
            _load_from_first(accelerator, given, load, f"{given} {INTERRUPTED}")
            return
        if have[0] and (lacking := [rank for rank, has in enumerate(have) if not has]):
            why = f"{given} is missing for {name_ranks(lacking)}"
            _load_from_first(accelerator, given, load, why)
            return

    def find() -> Path:
        own = _shards(given, comm.rank) if accelerator.is_fsdp2 else _own_folder(given, comm.rank)
        is_common = (given / "random_states_1.pkl").is_file() and not any(given.glob("localsgd_*"))
        if not own.exists() and not is_common:
            remedy = "Call save_state on all ranks, not only on the main process"
            if comm.rank == 0 and any(have):
                other = given / f"rank-{have.index(True)}"
                remedy = f"If this host is new, move {other} from its host to this path"
            raise FileNotFoundError(
                "input_dir must have the state of each rank, got one in which that of rank "
                f"{comm.rank} is missing: {own}. {remedy}"
            )
        return given if is_common and not (given / "rank-1").is_dir() else own

    own = agreed(comm, "saved states", find, lambda _: [])
    if own.is_file():
        with patched(accelerator, _optimizers=[]):
            load(str(given))
        state = torch.load(own, map_location="cpu", weights_only=True)
        load_rank_state(state, trainings.models, trainings.optimizers)
    elif own == given and (comm.rank or accelerator.is_fsdp2):
        load(str(given))
    else:
        with alone(accelerator, index=0):
            load(str(own))


def _load_from_first(accelerator: Any, folder: Path, load: Callable[[Any], None], why: str) -> None:
    """Gives all ranks the state of rank 0, except for its random states. Collective."""
    models, optimizers = accelerator._models, accelerator._optimizers
    parts = [*accelerator._schedulers, *accelerator._custom_objects, accelerator.scaler]
    parts = [part for part in parts if part is not None]

    def loaded() -> Any:
        if any(folder.glob("dl_state_dict*.bin")):
            raise ValueError("with use_stateful_dataloader, each rank needs its own state")
        # Optimizers must not get rank 0's part of the outer state, so they are loaded below.
        with alone(accelerator, index=0), patched(accelerator, _optimizers=[]):
            load(str(folder))
        names = (f"optimizer_{n}.bin" if n else "optimizer.bin" for n in range(len(optimizers)))
        state = {
            **rank_state(models, []),
            "optimizers": [torch.load(folder / it, "cpu", weights_only=True) for it in names],
            "parts": [part.state_dict() for part in parts],
            "step": accelerator.step,
        }
        return without_own_part(state)

    state = state_of_first(accelerator.comm, loaded, why)
    load_rank_state(state, models, optimizers)
    for part, saved in zip(parts, state["parts"], strict=True):
        part.load_state_dict(saved)
    accelerator.step = state["step"]


@contextmanager
def alone(accelerator: Any, *, index: int | None = None) -> Iterator[None]:
    """Lets accelerate and transformers treat this process as the only one.

    Args:
        index: its rank meanwhile; None keeps the real one.
    """
    values = {"distributed_type": DistributedType.NO, "num_processes": 1}
    state = accelerator.state
    # Its own copy names the file with the random states.
    real = {name: getattr(state, name) for name in ("process_index", "local_process_index")}
    ranks = real if index is None else dict.fromkeys(real, index)
    with patched(PartialState(), **values, **ranks), patched(state, **values, **real):
        yield


def _own_folder(folder: Path | None, rank: int) -> Path:
    if folder is None:
        raise ValueError("output_dir must be a folder, unless automatic_checkpoint_naming is set")
    return folder / f"rank-{rank}" if rank else folder


def _shards(folder: Any, rank: int) -> Path:
    return Path(folder) / f"localsgd_rank_{rank}.pt"


def _numbered(accelerator: Any) -> list[Path]:
    """The states with automatic names on this disk; the oldest comes first."""
    found = Path(accelerator.project_dir, "checkpoints").glob("checkpoint_*")
    numbers = {it: it.name.partition("_")[2] for it in found}
    return sorted(
        (it for it in numbers if numbers[it].isdecimal()), key=lambda it: int(numbers[it])
    )


def _latest(accelerator: Any) -> Path:
    """The last state of rank 0, or the one before it if only that is on all disks. Collective."""
    if not accelerator.project_configuration.automatic_checkpoint_naming:
        raise ValueError("input_dir must be a folder, unless automatic_checkpoint_naming is set")
    comm = accelerator.comm
    finished = [
        [folder.name, stamp_in(_own_folder(folder, comm.rank))]
        for folder in _numbered(accelerator)
        if _is_finished(folder, comm.rank)
    ]
    found = comm.collect(finished)
    newest = next(filter(None, found), [["checkpoint_0", ""]])[-2:]
    common = [state for state in newest if all(state in states for states in found)]
    name, _ = (common or newest)[-1]
    return Path(accelerator.project_dir, "checkpoints", name)


def _is_finished(folder: Path, rank: int) -> bool:
    """Whether a state has the file of this rank that accelerate writes last."""
    # Sharded workers and DDP save all ranks' in one folder.
    is_common = (folder / f"random_states_{rank}.pkl").is_file()
    return is_common or any(_own_folder(folder, rank).glob("random_states_*.pkl"))
