"""What a checkpoint records about its models, so that they can be merged without the program."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import reduce
from operator import getitem
from typing import Any

from localsgd.arrays import Derived, Rule, Variance, WeightedMean
from localsgd.comm.communicator import Array
from localsgd.operations.checkpoint.rank_files import notes_key, parameters_key
from localsgd.operations.checkpoint.trees import KeyPath

SECTIONS = "sections"
# Stands for ``Derived``, whose function no file can hold.
DERIVED = "derived"

type SavedRule = str | Mapping[str, str]


@dataclass
class Section:
    """A model, or the buffers of one, in the file of a rank. Arrays are named by ``name_at``.

    Attributes:
        at: the keys that lead to it in the file.
        is_buffers: whether it belongs to a model in another section.
        is_flat: whether only its direct entries are tensors of the model, as in torch.
        workers: the size of the group that trains it; None if that is unknown.
        weight: this worker's in a flush; None if all are equal.
        weights: those of the arrays that have another, as the fragments of streaming do.
        rules: those of buffers, and "keep" for what is not trained. Other floats get the mean.
        starts: the values that a flush averages instead of the saved ones.
        names: the names in the plain model, where they differ; empty for what it does not have.
        shards: the shape of the whole and the position of this rank's part in it; None if the part
            is no block.
        singular: for each left singular vector of a spectral norm: the right one, the weight, and
            the dimension of its rows.
        omitted: the entries of the model that the checkpoint lacks.
    """

    at: KeyPath
    is_buffers: bool = False
    is_flat: bool = False
    workers: int | None = None
    weight: float | None = None
    weights: dict[str, float | None] = field(default_factory=dict)
    rules: dict[str, SavedRule] = field(default_factory=dict)
    starts: dict[str, Array] = field(default_factory=dict)
    names: dict[str, str] = field(default_factory=dict)
    shards: dict[str, tuple[list[int], list[int]] | None] = field(default_factory=dict)
    singular: dict[str, tuple[str, str, int]] = field(default_factory=dict)
    omitted: list[str] = field(default_factory=list)

    def state_in(self, content: Mapping[str, Any]) -> Any:
        return reduce(getitem, self.at, content)

    def weight_of(self, name: str) -> float | None:
        return self.weights.get(name, self.weight)


def name_at(path: KeyPath) -> str:
    """The name of an entry within its section."""
    return ".".join(map(str, path))


def saved_rules(rules: Mapping[str, Rule]) -> dict[str, SavedRule]:
    def saved(rule: Rule) -> SavedRule:
        if isinstance(rule, Derived):
            return DERIVED
        return rule if isinstance(rule, str) else dict(vars(rule))

    return {name: saved(rule) for name, rule in rules.items()}


def restored_rule(saved: SavedRule) -> Rule:
    """The rule for ``saved_rules``; what was derived stays as the first worker has it."""
    match saved:
        case {"mean": mean}:
            return Variance(mean)
        case {"by": by}:
            return WeightedMean(by)
    rule: Any = "keep" if saved == DERIVED else saved
    return rule  # type: ignore[no-any-return]


def sections_of(content: Mapping[str, Any], name: str) -> Iterator[Section]:
    """Those that a file records for a part."""
    for fields in content.get(notes_key(name), {}).get(SECTIONS, ()):
        yield Section(**fields)


def weight_at(content: Mapping[str, Any], path: KeyPath) -> float | None:
    """The weight of a file's worker for the entry at this path, if that belongs to a model."""
    name = path[0].removesuffix(parameters_key("")) if path else ""
    for section in sections_of(content, name):
        if path[: len(section.at)] == section.at:
            return section.weight_of(name_at(path[len(section.at) :]))
    return None
