"""A state as nested dicts and lists of entries, which are all saved and loaded in the same way.

An object with state declares its entries: ``Value`` for an attribute, ``Kept`` for arrays.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from localsgd.arrays.resizing import SavedStates
from localsgd.checks import checked_count
from localsgd.store.owners import Owner

if TYPE_CHECKING:
    from localsgd.store.kept import Kept


class Required:
    """Marks an entry that every state must have."""


type Entry = Value | Kept
type Entries = Entry | Mapping[str, Entries] | Sequence[Entries]


class Value:
    """An attribute that is saved unchanged: a number or a list of numbers."""

    def __init__(
        self,
        owner: object,
        attribute: str,
        checked: Callable[[str, Any], Any] = lambda name, value: value,
        *,
        missing: Any = Required,
        resized: Callable[[SavedStates], Any] = lambda saved: saved.own,
    ) -> None:
        """
        Args:
            checked: returns the value to set, or raises.
            missing: the value if a state does not have this entry; ``Required``: that is an error.
            resized: returns the initial value for a rank if another number of ranks has saved.
        """
        self._owner, self._attribute, self._checked = Owner(owner), attribute, checked
        self.missing = self.missing_elsewhere = missing
        self._resized = resized

    def state_dict(self) -> Any:
        value = getattr(self._owner(), self._attribute)
        return list(value) if isinstance(value, list) else value

    def check_state_dict(self, name: str, saved: Any) -> None:
        self._checked(name, saved)

    def load_state_dict(self, saved: Any) -> None:
        setattr(self._owner(), self._attribute, self._checked(self._attribute, saved))

    def resized_state(self, saved: SavedStates) -> Any:
        return saved.own if saved.same_size else self._resized(saved)


def count(name: str, value: Any) -> int:
    """Accepts integers of at least 0."""
    return checked_count(name, value, at_least=0)


def state_of(entries: Entries) -> Any:
    """The state of all entries, with the same nesting."""
    if isinstance(entries, Mapping):
        return {name: state_of(entry) for name, entry in entries.items()}
    if isinstance(entries, Sequence):
        return [state_of(entry) for entry in entries]
    return entries.state_dict()


def each_entry(entries: Entries, saved: Any, name: str) -> Iterator[tuple[str, Entry, Any]]:
    """Every entry with its name and its part of a saved state.

    Raises:
        ValueError: if an entry is missing.
    """
    if isinstance(entries, Mapping):
        for key, entry in entries.items():
            missing = {} if isinstance(entry, Mapping | Sequence) else entry.missing
            found = saved.get(key, missing) if isinstance(saved, Mapping) else Required
            if found is Required:
                given = list(saved) if isinstance(saved, Mapping) else saved
                raise ValueError(f"{name} must have {key!r}, got {given!r}")
            yield from each_entry(entry, found, key)
    elif isinstance(entries, Sequence):
        if len(saved) != len(entries):
            raise ValueError(f"saved {name} must be {len(entries)}, got {len(saved)}")
        for entry, found in zip(entries, saved, strict=True):
            yield from each_entry(entry, found, name)
    else:
        yield name, entries, saved


def resized_state(entries: Entries, saved: SavedStates) -> Any:
    """The state for this rank, from one that another number of ranks has saved. Collective."""
    if isinstance(entries, Mapping):
        own, found = saved.own, {}
        for key, entry in entries.items():
            if key in own:
                found[key] = resized_state(entry, saved.at(key))
            elif not isinstance(entry, Mapping | Sequence):
                found[key] = entry.missing_elsewhere
        return {key: value for key, value in found.items() if value is not Required}
    if isinstance(entries, Sequence):
        return [resized_state(entry, saved.at(i)) for i, entry in enumerate(entries)]
    return entries.resized_state(saved)
