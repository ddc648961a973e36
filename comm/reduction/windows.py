"""The plan by which private memory passes through the shared staging blocks of a host.

The blocks have a limited size, so a buffer is reduced in *windows*. A window holds the same chunks
of each atom (``topology.py``), so that all ranks have work. The plan depends only on lengths, and
all rounds of a model use the same one.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, groupby
from typing import NamedTuple

from ..topology import Atom

# Copying a shorter piece takes less time than reducing it by itself.
_SHORT = 4096


class Piece(NamedTuple):
    """Consecutive elements of one array of a chain.

    Attributes:
        array: the array's position in the chain.
        in_array, in_chain, in_block: where the elements are in the array, in the whole chain, and
            in a staging block.
    """

    array: int
    in_array: slice
    in_chain: slice
    in_block: slice


class Task(NamedTuple):
    """Elements of one chunk that a rank reduces in one call.

    Attributes:
        piece: where its own values are; None if they are in its staging block.
    """

    atom: Atom
    in_chain: slice
    in_block: slice
    piece: Piece | None


class Window(NamedTuple):
    """The part of a buffer that is in the staging blocks at one time.

    Attributes:
        shifts: for each atom, an element's position in a block minus that in the buffer.
        staged: the pieces that this rank copies to its block and back.
        tasks: on one host, its share of the reduction.
    """

    chunks: range
    shifts: Sequence[int]
    staged: Sequence[Piece]
    tasks: Sequence[Task]


@lru_cache(maxsize=64)
def plan_windows(
    sizes: tuple[int, ...],
    atoms: tuple[Atom, ...],
    *,
    chunks: int,
    chunks_per_window: int,
    space: int,
    in_place_owner: int | None,
) -> Sequence[Window]:
    """The windows of a chain whose arrays have these sizes.

    Args:
        chunks: the number of chunks in each atom.
        space: the number of elements that a staging block has for each atom.
        in_place_owner: the rank that reduces its long pieces in place; None between hosts.
    """
    starts = list(accumulate(sizes, initial=0))
    windows = []
    for first in range(0, chunks, chunks_per_window):
        indices = range(first, min(first + chunks_per_window, chunks))
        shifts = []
        staged: list[Piece] = []
        tasks: list[Task] = []
        for number, atom in enumerate(atoms):
            parts = [atom.chunk(index, chunks) for index in indices]
            shift = number * space - parts[0].start
            shifts.append(shift)
            if atom.owner == in_place_owner:
                for part in parts:
                    for is_short, run in groupby(_pieces(starts, part, shift), _is_short):
                        pieces = list(run)
                        if is_short:
                            staged += pieces
                        tasks += _tasks(atom, pieces, are_staged=is_short)
            else:
                staged += _pieces(starts, slice(parts[0].start, parts[-1].stop), shift)
        windows.append(Window(indices, shifts, staged, tasks))
    return windows


def _is_short(piece: Piece) -> bool:
    return bool(piece.in_array.stop - piece.in_array.start < _SHORT)


def _tasks(atom: Atom, pieces: Sequence[Piece], *, are_staged: bool) -> list[Task]:
    """A task for each of these consecutive pieces, or one for all if they are staged."""
    if not are_staged:
        return [Task(atom, piece.in_chain, piece.in_block, piece) for piece in pieces]
    in_chain = slice(pieces[0].in_chain.start, pieces[-1].in_chain.stop)
    in_block = slice(pieces[0].in_block.start, pieces[-1].in_block.stop)
    return [Task(atom, in_chain, in_block, None)]


def _pieces(starts: Sequence[int], part: slice, shift: int) -> Iterator[Piece]:
    """Cuts a part of a chain at the starts of its arrays."""
    start = part.start
    while start < part.stop:
        array = bisect_right(starts, start) - 1
        stop = min(part.stop, starts[array + 1])
        in_array = slice(start - starts[array], stop - starts[array])
        yield Piece(array, in_array, slice(start, stop), slice(start + shift, stop + shift))
        start = stop
