"""Restarts the averagers whose weights a load replaces, although it leaves out their state.

Their anchor belongs to the former weights. An outer step would take the difference for progress,
and its momentum would repeat it. In torch, trainings notice such loads themselves.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from localsgd.arrays import Arena
from localsgd.comm.communicator import Array
from localsgd.core.averager import ModelAverager
from localsgd.core.refusals.replicas import are_of_numpy
from localsgd.operations.checkpoint.memory import Memory
from localsgd.operations.checkpoint.rank_files import parameters_key
from localsgd.operations.checkpoint.savable import Part, averager_in, has_mean
from localsgd.operations.checkpoint.trees import arrays_in, checksum


@contextmanager
def restarting_left_out(
    given: Mapping[str, Any],
    parts: Mapping[str, Part],
    loaded: Collection[str],
    last_averaged: Callable[[], Sequence[Array]],
) -> Iterator[None]:
    """A block that loads some of the given objects. Collective.

    Args:
        last_averaged: returns the plain arrays in the last calls of the given averagers.
    """
    restored = [averager_in(given[name]) for name in loaded]
    watched = {
        name: _watch(name, value, parts, loaded, last_averaged)
        for name, value in given.items()
        if _has_anchor(averager := averager_in(value)) and averager not in restored
    }
    before = {name: weights() for name, weights in watched.items()}
    yield
    for name, weights in watched.items():
        averager = averager_in(given[name])
        assert averager is not None
        if any(averager.comm.collect_ranks(weights() != before[name], label="loaded weights")):
            _restart(given[name])


def _has_anchor(averager: object) -> bool:
    if not isinstance(averager, ModelAverager):
        return False
    rule = averager.rule
    known = rule.trained.known
    is_begun = rule.keeps_arrays and rule.is_collective and rule.begun
    return is_begun and known is not None and are_of_numpy(known.whole)


def _arenas_of(averager: ModelAverager) -> list[Arena]:
    """Empty for plain arrays, which an averager has only during a call."""
    known = averager.rule.trained.known
    return [] if known is None else [arena for arena in known.whole if type(arena) is Arena]


def _watch(
    name: str,
    value: Any,
    parts: Mapping[str, Part],
    loaded: Collection[str],
    last_averaged: Callable[[], Sequence[Array]],
) -> Callable[[], object]:
    """A function whose result changes with the weights of a training or an averager."""
    averager = averager_in(value)
    if averager is not None and (arenas := _arenas_of(averager)):
        return lambda: [arena.digest() for arena in arenas]
    if parameters_key(name) in parts:
        return lambda: checksum(parts[parameters_key(name)].state())
    dicts = {key: parts[key].values for key in loaded}
    paths = {path for path, array in arrays_in(dicts).items() if has_mean(array)}
    # Before the averager's first call, any of them may be its own.
    if averaged := last_averaged():
        memory = Memory(averaged)
        paths &= {path for path, array in arrays_in(dicts).items() if memory.covers(array)}
    return lambda: {path: checksum(it) for path, it in arrays_in(dicts).items() if path in paths}


def _restart(value: Any) -> None:
    if not isinstance(value, ModelAverager):
        value.restart()
        return
    arenas = _arenas_of(value)
    value.reset()
    # With plain arrays, the next call raises an error unless the program begins again.
    if arenas:
        value.begin(arenas)
