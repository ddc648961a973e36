"""Finds out at a save which parts are models, and how a flush would merge them."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from localsgd.arrays import Arena, Buffers
from localsgd.arrays.groups import groups_in
from localsgd.arrays.trees import leaves
from localsgd.comm import Workers
from localsgd.comm.communicator import Array
from localsgd.core.averager import ModelAverager
from localsgd.operations.checkpoint.calls import last_params
from localsgd.operations.checkpoint.rank_files import parameters_key
from localsgd.operations.checkpoint.savable import Part, averager_in, has_mean
from localsgd.operations.checkpoint.sections import Section, name_at, saved_rules
from localsgd.operations.checkpoint.trees import KeyPath, arrays_in
from localsgd.store.tree import Address, address_of


@dataclass(frozen=True)
class Share:
    """How an array enters a flush; as in ``Section``."""

    workers: int
    weight: float | None
    start: Array | None = None


class Parameters:
    """Finds the arrays of averagers in numpy; ``localsgd.torch`` also knows tensors."""

    def arenas(self, averager: ModelAverager) -> Sequence[Arena]:
        """Empty for plain arrays and tensors, and before the first step."""
        return [arena for arena in averager.rule.trained.last_arenas if type(arena) is Arena]

    def unsaved(self, averager: ModelAverager) -> list[Array]:
        """Its arenas' arrays, at least those that no model or training among the parts has."""
        return [array for arena in self.arenas(averager) for array in arena.values()]

    def addresses(self, averager: ModelAverager) -> dict[str, Address]:
        """Where its parameters are, by the names that its rule has for them."""
        if (params := last_params(averager)) is not None:
            arrays = {name: it for name, it in leaves(params).items() if has_mean(it)}
        else:
            arrays = {name: arena[name] for arena in self.arenas(averager) for name in arena}
        return {name: address_of(array) for name, array in arrays.items()}

    def starts(self, averager: ModelAverager) -> Mapping[str, Array]:
        """As ``Rule.start_of_flush``, in the form in which the parameters are saved."""
        rule = averager.rule
        arenas = self.arenas(averager)
        return rule.start_of_flush(rule.trained.of(arenas)) if arenas else {}


def weights_of(averager: ModelAverager, *, is_given: bool) -> list[float | None]:
    """This worker's weight at each level. Collective in a worker of several ranks, if given."""
    counting = averager.counting
    levels = range(len(counting.ledger.settled))
    if not is_given and isinstance(averager.comm, Workers):
        return [None for _ in levels]
    return [counting.weight(level) for level in levels]


class Recorder:
    """Describes the models in the states of one save.

    Args:
        weights: ``weights_of`` the averagers that may train them; the last one counts.
        trained: the entries of dicts and objects that are trained arrays, or copies of them.
    """

    def __init__(
        self,
        parts: Mapping[str, Part],
        given: Mapping[str, Any],
        parameters: Parameters,
        weights: Sequence[tuple[ModelAverager, Sequence[float | None]]],
        trained: Collection[KeyPath],
    ) -> None:
        self._parts = parts
        self._given = given
        self._trained = trained
        self._shares: dict[Address, Share] = {}
        # For what has no known address, by the id of the averager.
        self._usual: dict[int, Share] = {}
        for averager, of_levels in weights:
            workers = averager.comm.size
            self._usual[id(averager)] = Share(workers, of_levels[0])
            starts = parameters.starts(averager)
            levels = averager.rule.levels_in_flush()
            for name, address in parameters.addresses(averager).items():
                weight = of_levels[levels.get(name, 0)]
                self._shares[address] = Share(workers, weight, starts.get(name))

    def sections(self, states: Mapping[str, Any]) -> dict[str, list[Section]]:
        """The sections of each part."""
        models = [name for name in self._given if self._parts[name].weight_names is not None]
        known = {address_of(it) for name in models for it in arrays_in(states[name]).values()}
        sections = {}
        for name, value in self._given.items():
            own = sections[name] = list(self._buffers(name, states[name]))
            arrays = arrays_in(states[name], (name,))
            trained = [array for path, array in arrays.items() if path in self._trained]
            if name in models or any(address_of(array) not in known for array in trained):
                own.insert(0, self._model(name, states[name], self._usual_share(value)))
                if hasattr(value, "param_groups"):
                    # The rest of an optimizer's state is no part of the model.
                    own[0].names |= dict.fromkeys(own[0].rules, "")
            if (key := parameters_key(name)) in states:
                own.insert(0, self._model(key, states[key], self._usual_share(value)))
        return sections

    def _usual_share(self, value: object) -> Share | None:
        """That of a part's own averager, or else of the one that counts most."""
        return self._usual.get(id(averager_in(value)), next(reversed(self._usual.values()), None))

    def _model(self, key: str, state: Any, usual: Share | None) -> Section:
        part = self._parts[key]
        section = part.section((key,))
        shares = {}
        arrays = arrays_in(state)
        for path, array in arrays.items():
            is_trained = key not in self._given or (key, *path) in self._trained
            share = self._shares.get(address_of(array), usual if is_trained else None)
            if share is not None and name_at(path) not in section.rules:
                shares[name_at(path)] = share
        if not shares:
            groups = groups_in(self._given.get(key))
            section.workers = groups[0].size if groups else None
            return section
        section.workers = min(share.workers for share in shares.values())
        section.weight = next(iter(shares.values())).weight
        for name in map(name_at, arrays):
            if name not in shares:
                section.rules.setdefault(name, "keep")
                continue
            if shares[name].weight != section.weight:
                section.weights[name] = shares[name].weight
            if (start := shares[name].start) is not None:
                section.starts[name] = start
        return section

    def _buffers(self, name: str, state: Any) -> Iterator[Section]:
        value = self._given[name]
        usual = self._usual_share(value)
        weight = None if usual is None else usual.weight
        for at, buffers in (((name,), value), ((name, "buffers"), _buffers_of(value))):
            if isinstance(buffers, Buffers):
                rules = saved_rules(buffers.rules)
                yield Section(at, True, workers=buffers.comm.size, weight=weight, rules=rules)
        yield from flax_sections(name, state)


def _buffers_of(value: Any) -> object:
    return getattr(value, "buffers", None) if hasattr(value, "optim") else None


def flax_sections(name: str, state: Any) -> Iterator[Section]:
    """The floats in the further fields of a ``TrainStep``, such as ``batch_stats``."""
    match state:
        case {"state": {"optax": _}, "fields": fields} if any(map(has_mean, fields.values())):
            others = [key for key, array in fields.items() if not has_mean(array)]
            yield Section((name, "fields"), True, names=dict.fromkeys(others, ""))
