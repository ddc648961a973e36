"""Splits a model into fragments that are synchronized separately.

Source: Douillard et al., Streaming DiLoCo (arXiv 2501.18512), section 2.1, for strided fragments;
Decoupled DiLoCo (arXiv 2604.21428) for balanced ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import prod
from typing import Protocol

from localsgd.arrays.arena import Arenas, as_arenas
from localsgd.checks import as_plain, checked_count

type Plan = Sequence[Sequence[str]]


class Shaped(Protocol):
    """An array or tensor; only its shape is used."""

    @property
    def shape(self) -> Sequence[int]: ...


# A model's parameters: arenas, or arrays by name, such as ``dict(model.named_parameters())``.
type Model = Arenas | Mapping[str, Shaped]


def balanced(params: Model, count: int, *, apart: Iterable[str] = ()) -> list[list[str]]:
    """Split a model into fragments with nearly equal numbers of elements.

    Starting with the largest, each parameter goes to the fragment that has the fewest elements.

    Args:
        params: the parameters of a model.
        count: the number of fragments, at least 1.
        apart: names of parameters, such as embeddings, that form one more fragment, the last.

    Raises:
        ValueError: if there are fewer parameters than fragments, or for an unknown name.
    """
    sizes, alone = _sizes(params), list(apart)
    rest = _without(alone, sizes)
    found: list[list[str]] = [[] for _ in range(_checked(count, len(rest), "parameters"))]
    filled = [0] * count
    for name in sorted(rest, key=lambda name: (-sizes[name], name)):
        index = filled.index(min(filled))
        found[index].append(name)
        filled[index] += sizes[name]
    order = {name: place for place, name in enumerate(sizes)}
    kept = [sorted(names, key=order.__getitem__) for names in found]
    return [*kept, alone] if alone else kept


def strided(
    params: Model,
    count: int,
    *,
    layer: Callable[[str], str] | None = None,
    apart: Iterable[str] = (),
) -> list[list[str]]:
    """Split a model into fragments of layers p, p + P, p + 2P, …, where P is ``count``.

    So each fragment has layers from the whole depth of the model. Layers are sorted by their number
    (``blocks.10`` after ``blocks.9``), and otherwise in the order of the parameters.

    >>> import numpy as np
    >>> strided({f"h.{i}.{n}": np.zeros(2) for i in (0, 1, 10, 2) for n in "wb"}, 2)
    [['h.0.w', 'h.0.b', 'h.2.w', 'h.2.b'], ['h.1.w', 'h.1.b', 'h.10.w', 'h.10.b']]

    Args:
        params: the parameters of a model.
        count: the number of fragments, at least 1.
        layer: returns the layer of a parameter, given its name. By default the layer is the name up
            to its first number between dots, or without a number up to the last dot.
        apart: names of parameters, such as embeddings, that form one more fragment, the last.

    Raises:
        ValueError: if there are fewer layers than fragments, or for an unknown name.
    """
    sizes, alone = _sizes(params), list(apart)
    names = _without(alone, sizes)
    of = {name: (layer or _layer_of)(name) for name in names}
    layers = _by_number(dict.fromkeys(of.values()))
    _checked(count, len(layers), "layers")
    places = {name: index % count for index, name in enumerate(layers)}
    found: list[list[str]] = [[] for _ in range(count)]
    for name in names:
        found[places[of[name]]].append(name)
    return [*found, alone] if alone else found


def checked_plan(params: Arenas, plan: int | Plan) -> list[list[str]]:
    """A plan that contains every parameter once; a number means that many balanced fragments.

    Layers may be frozen for a while, so other names are ignored, and fragments may be empty.
    """
    plan = as_plain(plan)
    count, sizes = fragments_of(plan), _sizes(params)
    if isinstance(plan, int):
        return balanced(params, min(count, len(sizes))) + [[] for _ in range(len(sizes), count)]
    if any(not names for names in plan):
        raise ValueError(f"every fragment must have a parameter, got {plan}")
    counts = Counter(name for names in plan for name in names)
    missing = [name for name in sizes if name not in counts]
    twice = sorted(name for name, times in counts.items() if times > 1)
    if missing or twice:
        unknown = [name for name in counts if name not in sizes]
        raise ValueError(
            f"every parameter must be in one fragment, got {missing} in none, {twice} in several"
            + f", and the unknown names {unknown}" * bool(unknown)
        )
    return [[name for name in names if name in sizes] for names in plan]


def fragments_of(plan: int | Plan) -> int:
    """The number of fragments in a plan."""
    plan = as_plain(plan)
    if isinstance(plan, int):
        return checked_count("fragments", plan, at_least=1)
    if not isinstance(plan, Sequence) or any(isinstance(names, str) for names in plan):
        raise TypeError(f"fragments must be a number or lists of names, got {plan!r}")
    return checked_count("fragments", len(plan), at_least=1)


def _layer_of(name: str) -> str:
    parts = name.split(".")
    numbers = [place for place, part in enumerate(parts) if part.isdecimal()]
    return ".".join(parts[: numbers[0] + 1] if numbers else parts[:-1]) or name


def _by_number(layers: Iterable[str]) -> list[str]:
    """Sorts layers by their last number; those with the same prefix stay together."""
    first: dict[str, int] = {}

    def key(layer: str) -> tuple[int, int]:
        stem, _, last = layer.rpartition(".")
        if not last.isdecimal():
            stem, last = layer, "0"
        return first.setdefault(stem, len(first)), int(last)

    keys = {layer: key(layer) for layer in layers}
    return sorted(keys, key=keys.__getitem__)


def _without(apart: Sequence[str], sizes: Mapping[str, int]) -> list[str]:
    """The names that are not in ``apart``."""
    _check_names(apart, sizes)
    given = set(apart)
    return [name for name in sizes if name not in given]


def _sizes(params: Model) -> dict[str, int]:
    """The number of elements of every parameter, in order."""
    if isinstance(params, Mapping):
        return {name: prod(array.shape) for name, array in params.items()}
    sizes: dict[str, int] = {}
    for arena in as_arenas(params):
        for name, view in arena.items():
            if name in sizes:
                raise ValueError(f"parameters of fragments must have different names, got {name!r}")
            sizes[name] = view.size
    return sizes


def _checked(count: int, most: int, of: str) -> int:
    if checked_count("fragments", count, at_least=1) > most:
        raise ValueError(f"fragments must be at most the {most} {of}, got {count}")
    return count


def _check_names(names: Sequence[str], sizes: Mapping[str, int]) -> None:
    unknown = [name for name in names if name not in sizes]
    if unknown:
        raise ValueError(f"fragments must consist of the parameters {list(sizes)}, got {unknown}")
