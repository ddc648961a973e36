"""``save_state`` and ``load_state`` of an ``Accelerator`` whose ranks have different states.

Rank 0 saves in the given folder, and every other rank saves as much in ``rank-1`` and so on below
it. Sharded workers save the model together, as accelerate does, and each rank adds its own shards.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from accelerate import DistributedType, PartialState

from localsgd.checks import agreed
from localsgd.frameworks.patching import patched
from localsgd.frameworks.rank_state import load_rank_state, rank_state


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
    with alone(accelerator, index=0):
        if project.automatic_checkpoint_naming:
            # Rank 0 chooses the name and deletes old states.
            folder = Path(comm.collect(str(save(folder)) if comm.rank == 0 else None)[0])
            if comm.rank == 0:
                return folder
        with patched(project, automatic_checkpoint_naming=False):
            return save(str(_own_folder(folder, comm.rank)))


def load_state(accelerator: Any, folder: Any, load: Callable[[Any], None]) -> None:
    """Loads this rank's state with ``load``, which is accelerate's ``load_state``. Collective."""
    comm, trainings = accelerator.comm, accelerator.trainings

    def find() -> tuple[Path, Path]:
        given = _latest(accelerator) if folder is None else Path(folder).expanduser()
        own = _shards(given, comm.rank) if accelerator.is_fsdp2 else _own_folder(given, comm.rank)
        is_common = (given / "random_states_1.pkl").is_file() and not any(given.glob("localsgd_*"))
        if not own.exists() and not is_common:
            raise FileNotFoundError(
                "input_dir must have the state of each rank, got one in which that of rank "
                f"{comm.rank} is missing: {own}. Call save_state on all ranks, not only on the "
                "main process"
            )
        return given, given if is_common and not (given / "rank-1").is_dir() else own

    given, own = agreed(comm, "saved states", find, lambda _: [])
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


def _latest(accelerator: Any) -> Path:
    if not accelerator.project_configuration.automatic_checkpoint_naming:
        raise ValueError("input_dir must be a folder, unless automatic_checkpoint_naming is set")
    parent = Path(accelerator.project_dir) / "checkpoints"
    numbers = [int(it.name.rpartition("_")[2]) for it in parent.glob("checkpoint_*[0-9]")]
    return parent / f"checkpoint_{max(numbers, default=0)}"
