"""Work with names grows as their number: models have tens of thousands of parameters."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import pytest

from localsgd import Arena, StreamingDiLoCo, optim, solo
from localsgd.arrays import balanced, checked_plan, strided

pytestmark = pytest.mark.main


class Name(str):
    """Counts how often any of its kind is hashed or compared."""

    looks = 0

    def __hash__(self) -> int:
        Name.looks += 1
        return super().__hash__()

    def __eq__(self, other: object) -> bool:
        Name.looks += 1
        return super().__eq__(other)


def names_of(count: int) -> list[str]:
    # Equal to those of an arena and not the same objects, as in a state that was read.
    return [Name(f"blocks.{number}.w") for number in range(count)]


def model(count: int) -> Arena:
    return Arena({name: np.zeros(1) for name in names_of(count)}, solo())


def in_tens(names: Sequence[str]) -> list[Sequence[str]]:
    return [names[start : start + 10] for start in range(0, len(names), 10)]


def load(arena: Arena, *, strict: bool) -> None:
    adam = optim.Adam(arena, lr=0.1)
    adam.step()
    state = adam.state_dict()
    state["state"] = {Name(name): values for name, values in state["state"].items()}
    adam.load_state_dict(state, strict=strict)


def stream(arena: Arena) -> None:
    StreamingDiLoCo(optim.SGD(arena, lr=0.1), 100, in_tens(names_of(len(arena)))).step()


WORK: dict[str, Callable[[Arena], object]] = {
    "subset": lambda arena: arena.subset(names_of(len(arena))),
    "sections": lambda arena: [arena.section(names) for names in in_tens(names_of(len(arena)))],
    "balanced": lambda arena: balanced(arena, len(arena) // 10, apart=names_of(len(arena) // 2)),
    "strided": lambda arena: strided(arena, len(arena) // 10, apart=names_of(len(arena) // 2)),
    "plan": lambda arena: checked_plan(arena, in_tens(names_of(len(arena)))),
    "load": lambda arena: load(arena, strict=True),
    "load what fits": lambda arena: load(arena, strict=False),
    "stream": stream,
}


@pytest.mark.parametrize("work", WORK)
def test_four_times_the_names_are_looked_at_four_times_as_often(work: str) -> None:
    looks = []
    for count in (100, 400):
        arena = model(count)
        Name.looks = 0
        WORK[work](arena)
        looks.append(Name.looks)
    assert looks[1] < 6 * looks[0]
