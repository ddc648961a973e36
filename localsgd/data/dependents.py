"""Finds the objects that a joining worker takes over without passing them to ``Survival``.

These are samplers and random streams, which depend on a group of workers, and schedulers, which
depend on an optimizer.
"""

from __future__ import annotations

import threading
from typing import Any
from weakref import ref

# Every part, with the id of the object that it depends on and keeps alive.
_OWNERS: dict[ref[Any], int] = {}


def register(owner: object, part: object) -> None:
    """Registers that ``part``, which has a reference to ``owner``, depends on it."""
    _OWNERS[ref(part, _OWNERS.pop)] = id(owner)


def dependents(*owners: object) -> list[Any]:
    """The objects that depend on one of the owners, in the order of their creation."""
    wanted = {id(owner) for owner in owners}
    found = [part() for part, owner in list(_OWNERS.items()) if owner in wanted]
    return [part for part in found if part is not None]


class _CountedSteps(threading.local):
    """The steps of all wrappers in this thread, by which a sampler knows if a batch was used."""

    total = 0


COUNTED_STEPS = _CountedSteps()
