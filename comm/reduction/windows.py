"""The plan by which private memory passes through the staging blocks, if there are several hosts.

The blocks have a limited size, so a buffer is reduced in *windows*. A window holds the same chunks
of each atom (``topology.py``), so that all ranks have work. The plan depends only on lengths, and
all rounds of a model use the same one.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple

from ..topology import Atom
from .plan import Piece, pieces_of


class Window(NamedTuple):
    """The part of a buffer that is in the staging blocks at one time.

    Attributes:
        shifts: for each atom, an element's position in a block minus that in the buffer.
        staged: the pieces that this rank copies to its block and back.
    """

    chunks: range
    shifts: Sequence[int]
    staged: Sequence[Piece]


@lru_cache(maxsize=64)
def plan_windows(
    sizes: tuple[int, ...], atoms: tuple[Atom, ...], *, chunks: int, per_window: int, space: int
) -> Sequence[Window]:
    """The windows of a chain whose arrays have these sizes.

    Args:
        chunks, per_window: the number of chunks of each atom, in all and in a window.
        space: the number of elements that a staging block has for each atom.
    """
    starts = list(accumulate(sizes, initial=0))
    windows = []
    for first in range(0, chunks, per_window):
        indices = range(first, min(first + per_window, chunks))
        shifts = []
        staged: list[Piece] = []
        for number, atom in enumerate(atoms):
            part = slice(atom.chunk(first, chunks).start, atom.chunk(indices[-1], chunks).stop)
            shifts.append(number * space - part.start)
            staged += pieces_of(starts, part, number * space)
        windows.append(Window(indices, shifts, staged))
    return windows
