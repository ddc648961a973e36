"""Notices trainings that take steps in turn with the same arena or averager."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any
from weakref import WeakKeyDictionary

# The trainings that use an arena or an averager, in the order of their first steps.
_USERS: WeakKeyDictionary[object, WeakKeyDictionary[object, Any]] = WeakKeyDictionary()


class Uses:
    """``version`` becomes another object when a use is new or has changed.

    Until then, a training that has passed its checks need not repeat them.
    """

    version = object()


def check_turns(
    training: object, averaged: Mapping[Any, Collection[str]], *, takes_means: bool, remedy: str
) -> None:
    """Raises ValueError if a training continues after another one stepped the same parameters.

    An example is a GAN with a training for each of its two models. A round averages a whole arena,
    so they can share one only if all their rounds compute plain means.

    Args:
        averaged: the parameters that rounds of this training change, by arena.
    """
    for arena, names in averaged.items():
        for others, take_means in later_uses(arena, training, (names, takes_means)):
            shared = [name for name in names if name in others]
            if shared and not (takes_means and take_means):
                raise ValueError(
                    "trainings that take steps in turn must each average their own parameters, got "
                    f"{shared[0]!r} in both: {remedy}. To continue one training after the other, "
                    "create it again"
                )


def later_uses[T](used: object, training: object, use: T) -> Iterator[T]:
    """Registers how a training uses something; returns the uses by trainings that began later."""
    known = _USERS.setdefault(used, WeakKeyDictionary())
    if training not in known or known[training] != use:
        known[training] = use
        Uses.version = object()
    for other, theirs in reversed(list(known.items())):
        if other is training:
            return
        yield theirs
