"""Converts between the states of the parts and the content of a rank's file.

Beside a part's state, a file may have notes: which of its arrays were *tied* to another one, and
which were *averaged*. A job that loads cannot see either, since it has not taken a step yet. The
notes also have the part's *sections*, and the *counts* of its averager.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from localsgd.arrays.resizing import SavedStates
from localsgd.checks import agreed
from localsgd.comm.communicator import Communicator, Traffic
from localsgd.core.rule import Rule
from localsgd.operations.checkpoint.load_plan import plan_load
from localsgd.operations.checkpoint.loading import Loading
from localsgd.operations.checkpoint.memory import overlapping
from localsgd.operations.checkpoint.newest import Found
from localsgd.operations.checkpoint.overwritten import recording_load
from localsgd.operations.checkpoint.rank_files import notes_key, parameters_key
from localsgd.operations.checkpoint.savable import (
    Averaged,
    Part,
    averager_in,
    replacing,
    with_means,
)
from localsgd.operations.checkpoint.sections import SECTIONS, Section
from localsgd.operations.checkpoint.trees import KeyPath, arrays_in

# The counts of ``Rounds`` that continue; its seconds are those of one job.
_TRAFFICS = ("traffic", "gradient_traffic")
_BYTES = ("calls", "host_read", "host_written", "sent", "received", "control")


def with_notes(
    parts: Mapping[str, Part],
    given: Mapping[str, Any],
    states: Mapping[str, Any],
    averaged: Collection[KeyPath],
    sections: Mapping[str, Sequence[Section]],
) -> dict[str, Any]:
    """The states, and the notes for the dicts and objects that need any."""
    arrays = {name: arrays_in(state, (name,)) for name, state in states.items()}
    # Objects load their own states, so only dicts and arenas are filled.
    filled = [name for name in states if parts[name].values is not None or parts[name].is_fixed]
    entries = {path: array for name in filled for path, array in arrays[name].items()}
    tied = {path for group in overlapping(entries) for path in group}
    result = dict(states)
    for name, value in given.items():
        part = parts[name]
        notes: dict[str, Any] = {}
        if sections[name]:
            notes[SECTIONS] = [vars(section) for section in sections[name]]
        if (averager := averager_in(value)) is not None:
            notes["counts"] = _counts_of(averager.rule)
        if part.values is not None and not part.is_fixed and arrays[name]:
            notes["tied"] = [path[1:] for path in arrays[name] if path in tied]
        has_no_rule = part.is_mixed or part.resized is None
        if has_no_rule and (paths := [path[1:] for path in arrays[name] if path in averaged]):
            notes["averaged"] = paths
        if notes:
            result[notes_key(name)] = notes
    return result


def _counts_of(rule: Rule) -> dict[str, Any]:
    counts: dict[str, Any] = {"rounds": rule.rounds.count}
    for name in _TRAFFICS:
        counts[name] = _bytes_of(getattr(rule.rounds, name))
    counts["running"] = [_bytes_of(running.traffic) for running in rule.running_rounds()]
    return counts


def _bytes_of(traffic: Traffic) -> dict[str, int]:
    return {field: int(getattr(traffic, field)) for field in _BYTES}


def load_counts(given: Mapping[str, Any], content: Mapping[str, Any]) -> None:
    """Lets the averagers of the loaded parts count their rounds and bytes from the saved ones."""
    for name, value in given.items():
        averager = averager_in(value)
        counts = content.get(notes_key(name), {}).get("counts")
        if averager is None or counts is None:
            continue
        rounds = averager.rule.rounds
        rounds.count = counts["rounds"]
        for kind in _TRAFFICS:
            setattr(rounds, kind, replace(getattr(rounds, kind), **counts[kind]))
        # On other ranks, a job may have dropped its running rounds.
        saved = counts.get("running", ())
        for running, fields in zip(averager.rule.running_rounds(), saved, strict=False):
            running.traffic = Traffic(**fields)
        for listener in rounds.listeners:
            listener.after_load()


def averaged_in(content: Mapping[str, Any], names: Collection[str]) -> list[KeyPath]:
    """The entries of these parts that a file lists as averaged."""
    return [
        (name, *path)
        for name in names
        for path in content.get(notes_key(name), {}).get("averaged", ())
    ]


def load_states(
    parts: Mapping[str, Part],
    names: Collection[str],
    found: Found,
    folder: Path,
    comm: Communicator,
    adapt: Callable[[str, Any], Any] | None,
    *,
    in_place: bool,
) -> list[str]:
    """Loads the named parts, or none if one fails on any rank. Collective.

    Args:
        adapt: changes the state of a part, given its name.

    Returns:
        The parts in which floats got the mean of the saved ranks, except by their own rule.
    """
    ordered = [name for name in parts if name in names]
    if not in_place:
        parts = {name: replacing(part) if name in names else part for name, part in parts.items()}
    states = {name: found.states[name] for name in parts if name in found.states}
    notes = {name: found.states.get(notes_key(name), {}) for name in ordered}
    tied = {name: set(notes[name]["tied"]) for name in notes if "tied" in notes[name]}
    plan = agreed(comm, "the saved arrays", partial(plan_load, parts, states, tied), lambda _: [])
    averaged = [] if found.saved is None else _resize(parts, states, ordered, found.saved)
    if adapt is not None:
        states |= {name: adapt(name, states[name]) for name in ordered}
    with recording_load(folder, found.manifest.step, parts, plan, comm):
        Loading(parts, states, plan).run(comm, ordered)
    return averaged


def _resize(
    parts: Mapping[str, Part], states: dict[str, Any], names: Sequence[str], saved: SavedStates
) -> list[str]:
    """Replaces the states by those for other ranks; returns the averaged parts. Collective."""

    def together(name: str, work: Callable[[], Any]) -> Any:
        with saved.comm.as_one():
            return agreed(saved.comm, f"the saved {name}", work, lambda _: [])

    averaged = []
    for name in names:
        for key in filter(states.__contains__, (parameters_key(name), name)):
            if (rule := parts[key].resized) is not None:
                states[key] = together(name, partial(rule, saved.at(key)))
        paths = [] if saved.same_size else together(name, partial(_averaged_by_all, saved, name))
        if isinstance(states[name], Averaged):
            averaged.append(name)
        elif paths:
            states[name] = together(name, partial(with_means, states[name], saved.at(name), paths))
            averaged.append(name)
    return averaged


def _averaged_by_all(saved: SavedStates, name: str) -> list[KeyPath]:
    """The entries of a part that every saved rank lists as averaged. Collective."""
    listed = [set(map(repr, averaged_in(content, [name]))) for _, content in saved.mine()]
    own = sorted(set.intersection(*listed)) if listed else None
    of_ranks = saved.comm.collect_ranks(own)
    # The ranks of a worker have different parts of the model.
    alike = [saved.comm.ranks_of(worker)[saved.comm.part] for worker in range(saved.comm.size)]
    common = set.intersection(
        *(set(of_ranks[rank]) for rank in alike if of_ranks[rank] is not None)
    )
    return [path[1:] for path in averaged_in(saved.own, [name]) if repr(path) in common]
