"""Finds out which hosts share a folder, and sends files to hosts that do not have them."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from uuid import uuid4

import numpy as np

from localsgd.comm.communicator import Communicator

# All ranks meet after each piece, so that a long transfer does not reach the deadline.
_PIECE_BYTES = 1 << 23


def disks_of(path: Path, comm: Communicator) -> tuple[int, ...]:
    """For each rank, the lowest rank that has the same folder as its ``path``. Collective.

    Each host makes a file there if it can, and looks for those of the others.
    """
    paths = comm.collect(os.path.abspath(path))
    firsts = [
        next(it for it in comm.topology.neighbours(rank) if paths[it] == paths[rank])
        for rank in range(comm.size)
    ]
    if not any(firsts):
        return (0,) * comm.size
    own, name = path / f".probe-{uuid4().hex}", ""
    try:
        if comm.rank in firsts:
            with suppress(OSError):
                path.mkdir(parents=True, exist_ok=True)
                own.touch()
                name = own.name
        names = comm.collect(name)
        # By name, since NFS may answer a listing from its cache.
        seen = (it for it in range(comm.rank) if names[it] and os.path.exists(path / names[it]))
        found = comm.collect(next(seen, comm.rank))
    finally:
        with suppress(OSError):
            own.unlink()
    return tuple(found[first] for first in firsts)


def why_unwritable(path: str | os.PathLike[str], comm: Communicator) -> str:
    """Names a rank that cannot write to its folder, or make it; empty if all can. Collective."""
    folder, problem = Path(os.path.abspath(os.path.expanduser(path))), ""
    try:
        nearest = next(it for it in (folder, *folder.parents) if os.path.lexists(it))
        with TemporaryFile(dir=nearest, prefix=".probe-", buffering=0) as file:
            file.write(b"0")
    except OSError as error:
        problem = (
            f"rank {comm.rank} cannot write checkpoints to {folder} ({error.strerror}): choose a "
            "folder that every host can write to"
        )
    return next(filter(None, comm.collect(problem, label="the folder for checkpoints")), "")


def send_bytes(
    comm: Communicator,
    source: int,
    receivers: Sequence[int],
    nbytes: int,
    read: Callable[[int, int], bytes],
    write: Callable[[bytes], object],
) -> None:
    """Sends bytes from one rank to others, once to each host. Collective.

    Args:
        read: on ``source``, returns as many bytes as its second argument from the given position.
        write: on the receivers, gets the pieces in order.

    Raises:
        OSError: on every rank, if one could not read or write.
    """
    by_host = [[rank for rank in host if rank in receivers] for host in comm.topology.hosts]
    routes = [(source, [ranks[0] for ranks in by_host if ranks])]
    routes += [(ranks[0], ranks[1:]) for ranks in by_host if ranks[1:]]
    for start in range(0, nbytes if receivers else 0, _PIECE_BYTES):
        piece, problem = np.zeros(min(_PIECE_BYTES, nbytes - start), np.uint8), ""
        try:
            if comm.rank == source:
                piece[...] = np.frombuffer(read(start, piece.size), np.uint8)
        except (OSError, ValueError) as error:
            problem = str(error)
        for sender, ranks in routes:
            if comm.rank == sender:
                comm.exchange(dict.fromkeys(ranks, piece), {})
            elif comm.rank in ranks:
                comm.exchange({}, {sender: piece})
        try:
            if comm.rank in receivers:
                write(piece.tobytes())
        except OSError as error:
            problem = str(error)
        for rank, text in enumerate(comm.collect(problem, label="sending a checkpoint")):
            if text:
                raise OSError(f"rank {rank}: {text}")


def read_piece(path: Path, start: int, count: int) -> bytes:
    """A part of a file."""
    with path.open("rb") as file:
        file.seek(start)
        return file.read(count)
