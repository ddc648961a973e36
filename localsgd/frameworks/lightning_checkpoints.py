"""The files of the ranks next to a checkpoint of Lightning, such as ``last.ckpt.rank-1``.

Names may contain a metric, which differs between workers, so all follow the choices of rank 0.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

from fsspec.core import url_to_fs  # type: ignore[import-untyped]
from torch import Tensor
from torch.utils._pytree import tree_map_only

from localsgd.comm import Communicator, MismatchError
from localsgd.comm.errors import name_ranks
from localsgd.comm.support.log import log
from localsgd.frameworks.first_state import state_of_first
from localsgd.frameworks.stamps import STAMP, new_stamp, was_interrupted
from localsgd.operations.checkpoint import CheckpointError
from localsgd.operations.checkpoint.disks import why_unwritable

_ARGUMENTS = ("hyper_parameters", "hparams_type")


class RankFiles:
    """Names, finds and removes the files of one rank."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._removed: list[str] = []
        # That of the checkpoint which this job has saved or loaded last.
        self._stamp: str | None = None

    def own(self, path: str) -> str:
        """The file of this rank for a checkpoint."""
        return _rank_file(path, self._comm.rank)

    def remove_all(self, path: Any, io: Any) -> None:
        """Removes the files that ranks have saved for an earlier checkpoint of this name."""
        for rank in range(self._comm.size):
            io.remove_checkpoint(_rank_file(_resolved(path, follows_links=False), rank))

    def agree_on(self, path: Any, io: Any) -> str:
        """The name that rank 0 has for a new checkpoint. Collective."""
        self.remove(io, label="a checkpoint")
        return str(self._comm.collect(_resolved(path, follows_links=False))[0])

    def next_stamp(self, path: str) -> str:
        """The stamp for a checkpoint with the name from ``agree_on``. Collective."""
        parent = os.path.dirname(path) or "."
        if self._comm.rank == 0 and "://" not in path:
            # A folder has its origin only once it exists. If it cannot be made, saving says so.
            with suppress(OSError):
                os.makedirs(parent, exist_ok=True)
        self._stamp = new_stamp(self._comm, self._stamp, parent)
        return self._stamp

    def is_mixed(self, file: str, stamp: str) -> bool:
        """Whether only some ranks have overwritten the checkpoint that is loaded. Collective.

        Raises:
            CheckpointError: on every rank, if the files differ for another reason than a kill.
        """
        self._stamp = stamp
        return was_interrupted(self._comm, file, stamp, os.path.dirname(file) or ".")

    def remove_later(self, path: Any) -> None:
        """Records that Lightning has removed a checkpoint; it need not do so on all ranks."""
        self._removed.append(_resolved(path, follows_links=False))

    def remove(self, io: Any, *, label: str) -> None:
        """Removes this rank's files of the checkpoints that rank 0 has removed. Collective."""
        removed, self._removed = self._removed, []
        for path in self._comm.collect(removed, label=label)[0]:
            io.remove_checkpoint(self.own(path))

    def require_writable(self, folders: Iterable[Any]) -> None:
        """Raises CheckpointError unless all ranks can write to rank 0's folders. Collective."""
        local = [str(it) for it in folders if it and "://" not in str(it)]
        for folder in self._comm.collect(local, label="ckpt_path")[0]:
            if problem := why_unwritable(folder, self._comm):
                raise CheckpointError(f"dirpath of ModelCheckpoint cannot be used: {problem}")

    def resumed(self, given: Any, last: str | None) -> Any:
        """The checkpoint to resume from; only the disk of rank 0 has one by its name. Collective.

        Args:
            last: where a training that is about to start would save its last checkpoint.

        Raises:
            MismatchError: on every rank, if rank 0 has none, but others do.
        """
        paths = self._comm.collect(str(given or ""), label="ckpt_path")
        if not paths[0] and (others := [rank for rank, path in enumerate(paths) if path]):
            raise MismatchError(
                f"ckpt_path must name a checkpoint on rank 0, too, got {paths[others[0]]} only on "
                f"{name_ranks(others)}: copy it to the host of rank 0"
            )
        if not paths[0]:
            self._set_leftover_aside(last)
        return given or paths[0] or None

    def _set_leftover_aside(self, last: str | None) -> None:
        """Keeps the files of a last checkpoint that only other ranks than 0 have. Collective."""
        own = last and (self.own(last) if self._comm.rank else last)
        files = self._comm.collect(own if own and _exists(own) else None)
        if files[0] or not (own and files[self._comm.rank]):
            return
        names = (f"{own}.set-aside-{number}" for number in count(1))
        aside = next(name for name in names if not _exists(name))
        url_to_fs(own)[0].mv(own, aside)
        log.warning(
            f"training starts from scratch, so rank {self._comm.rank} has renamed {own} to "
            f"{aside}. To resume from that file instead, move it to {last} on the host of rank 0"
        )

    def from_first(self, given: Any, load: Callable[[str], Any]) -> dict[str, Any] | None:
        """Rank 0's checkpoint if other hosts have no file of it; otherwise None. Collective."""
        path = _resolved(given, follows_links=True)
        first = self._comm.collect(path)[0]
        files = [path, first, self.own(first), self.own(path), f"{path}.rank-{self._comm.rank}"]
        have = self._comm.collect(any(map(_exists, files)))
        if all(have) or not have[0]:
            return None
        lacking = name_ranks([rank for rank, has in enumerate(have) if not has])
        return self.send_first(path, load, f"{given} is missing for {lacking}")

    def send_first(self, path: str, load: Callable[[str], Any], why: str) -> dict[str, Any]:
        """Rank 0's checkpoint, on every rank. Collective."""

        def common() -> dict[str, Any]:
            # They may be any objects, and a program that resumes has its own.
            return {k: it for k, it in for_all(load(path)).items() if not k.endswith(_ARGUMENTS)}

        checkpoint = dict(state_of_first(self._comm, common, why))
        self._stamp = checkpoint.get(STAMP, "")
        return checkpoint

    def find(self, given: Any) -> tuple[str, str | None]:
        """A checkpoint, and this rank's file of it if there is one. Collective.

        Raises:
            MismatchError: on every rank, if only some of the ranks above 0 have one.
        """
        path = _resolved(given, follows_links=True)
        first = self._comm.collect(path)[0]
        files = [self.own(first), self.own(path), f"{path}.rank-{self._comm.rank}"]
        own = next((file for file in files if _exists(file)), None)
        have = self._comm.collect(own is not None)
        if any(have) and not all(have[1:]):
            self._comm.agree(
                have[self._comm.rank] or not self._comm.rank, f"files of ranks at {given}"
            )
        return first if _exists(first) else path, own


def copied(state: dict[str, Any]) -> dict[str, Any]:
    """A state with copies of its tensors on the host."""
    return {**tree_map_only(Tensor, lambda tensor: tensor.detach().to("cpu", copy=True), state)}


def for_all(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """One rank's checkpoint without its part of the outer state, so that all ranks can load it."""
    if "optimizer_states" not in checkpoint:
        return checkpoint
    states = checkpoint["optimizer_states"]
    common = [{key: it for key, it in state.items() if key != "averager"} for state in states]
    return {**checkpoint, "optimizer_states": common}


def _rank_file(path: str, rank: int) -> str:
    folder, slash, name = path.rpartition("/")
    # After a requeue, Lightning looks for the highest number in any name with "hpc_ckpt_".
    return f"{folder}{slash}{name.replace('hpc_ckpt_', 'hpc-ckpt-')}.rank-{rank}"


def _exists(path: str) -> bool:
    return bool(url_to_fs(path)[0].exists(path))


def _resolved(path: Any, *, follows_links: bool) -> str:
    if "://" in str(path):
        return str(path)
    local = Path(path).expanduser()
    return str(local.resolve() if follows_links else local)
