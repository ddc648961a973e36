"""Finds out which hosts share a folder, and sends files to hosts that do not have them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import numpy as np

from localsgd.comm.contract import Communicator

# All ranks meet after each piece, so that a long transfer does not reach the deadline.
_PIECE_BYTES = 1 << 23


def disks_of(path: Path, comm: Communicator) -> tuple[int, ...]:
    """For each rank, the lowest rank that has the same folder as its ``path``. Collective.

    Each host makes a file there, and looks for those of the others. Hosts that cannot write count
    as sharing the folder of rank 0.
    """
    hosts = comm.topology.hosts
    if len(hosts) == 1:
        return (0,) * comm.size
    own, name = path / f".probe-{uuid4().hex}", ""
    try:
        if comm.local_rank == 0:
            with suppress(OSError):
                path.mkdir(parents=True, exist_ok=True)
                own.touch()
                name = own.name
        names, seen = comm.collect(name), 0
        if name:
            # By name, since NFS may answer a listing from its cache.
            made = (rank for rank in range(comm.rank) if names[rank])
            seen = next((rank for rank in made if (path / names[rank]).exists()), comm.rank)
        found = comm.collect(seen)
    finally:
        with suppress(OSError):
            own.unlink()
    return tuple(found[comm.topology.neighbours(rank)[0]] for rank in range(comm.size))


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
