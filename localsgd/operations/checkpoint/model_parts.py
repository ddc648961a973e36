"""Chooses the sections of a checkpoint that an export takes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from shlex import quote
from typing import Any

import numpy as np

from localsgd.arrays.means import is_inexact
from localsgd.operations.checkpoint.files import Manifest
from localsgd.operations.checkpoint.folder import CheckpointError
from localsgd.operations.checkpoint.rank_files import notes_key, parameters_key
from localsgd.operations.checkpoint.recording import flax_sections
from localsgd.operations.checkpoint.sections import Section, name_at, sections_of
from localsgd.operations.checkpoint.trees import KeyPath, arrays_in, children, nodes
from localsgd.store.names import plain_name

# Keys by which the states of optimizers and of averagers are recognized.
_SIGNATURES = ({"param_groups"}, {"step", "averager"}, {"step", "settled"})


def choose_parts(content: Mapping[str, Any], manifest: Manifest) -> list[str]:
    """The parts that certainly are the model, given one rank's file.

    Raises:
        CheckpointError: if there is none, or several parts may be it.
    """
    marked = {name: list(_marked(content, name, manifest)) for name in manifest.parts}
    with_buffers = [name for name, sections in marked.items() if sections]
    if any(not section.is_buffers for sections in marked.values() for section in sections):
        return with_buffers
    candidates = [it for it in manifest.parts if not marked[it] and _may_be_model(content[it])]
    flat = [name for name in candidates if _is_flat(content[name])]
    # Earlier releases have not marked flat dicts. An optimizer's module or arena gives one.
    has_optimizer = any("param_groups" in children(content[name]) for name in manifest.parts)
    if manifest.format == 1 and flat and (has_optimizer or flat == candidates):
        return flat + with_buffers
    if not candidates:
        raise CheckpointError(
            f"the checkpoint of step {manifest.step} has no model among its parts "
            f"{list(manifest.parts)}: add the model, or the averager with its arrays"
        )
    if len(candidates) > 1:
        raise CheckpointError(
            f"the checkpoint of step {manifest.step} does not say which of {candidates} is the "
            f"model: choose, as in --part {quote(candidates[0])}"
        )
    return candidates + with_buffers


def sections_for(content: Mapping[str, Any], part: str, manifest: Manifest) -> list[Section]:
    """The sections of a part, or the one at an entry such as ``best.weights``.

    Raises:
        CheckpointError: if there is no such part, or it has no model.
    """
    path = _path_of(part, content, manifest.parts)
    if len(path) == 1 and (marked := list(_marked(content, part, manifest))):
        return marked
    section = Section(path)
    if not _may_be_model(section.state_in(content)):
        raise CheckpointError(f"--part must have a model's arrays, got {part!r}, which has none")
    return [_with_known_rules(section, content)]


def _path_of(part: str, content: Mapping[str, Any], parts: Sequence[str]) -> KeyPath:
    path: KeyPath = ()
    entries = {name: content[name] for name in parts}
    rest = f"{part}."
    while rest:
        keys = [key for key in entries if rest.startswith(f"{key}.")]
        if not keys:
            raise CheckpointError(f"--part must be among {list(parts)}, got {part!r}")
        key = max(keys, key=lambda key: len(str(key)))
        path = (*path, key)
        rest = rest.removeprefix(f"{key}.")
        entries = children(entries[key])
    return path


def _marked(content: Mapping[str, Any], name: str, manifest: Manifest) -> Iterator[Section]:
    if manifest.format > 1:
        yield from sections_of(content, name)
        return
    notes = content.get(notes_key(name), {})
    state = content[name]
    if parameters_key(name) in content:
        yield Section((parameters_key(name),))
    if notes.get("model"):
        yield _with_known_rules(Section((name,), is_flat=True), content)
    elif averaged := {tuple(path) for path in notes.get("averaged", ())}:
        others = arrays_in(state).keys() - averaged
        yield Section((name,), rules={name_at(path): "keep" for path in others})
    if isinstance(state, Mapping) and "step" in state and _is_flat(state.get("buffers")):
        yield Section((name, "buffers"), is_buffers=True)
    yield from flax_sections(name, state)


def _with_known_rules(section: Section, content: Mapping[str, Any]) -> Section:
    """For a section without a record, adds what torch's names say."""
    names = [name_at(path) for path in arrays_in(section.state_in(content))]
    known = set(names)
    for name in names:
        mean = name.removesuffix("running_var") + "running_mean"
        if name.endswith("running_var") and mean in known:
            section.rules |= {name: {"mean": mean}, mean: "mean"}
        elif name.endswith("num_batches_tracked"):
            section.rules[name] = "max"
        elif "_extra_state" in name:
            section.rules[name] = "keep"
    if all(plain_name(name).startswith("module.") for name in names):
        section.names = {name: plain_name(name).removeprefix("module.") for name in names}
    return section


def _may_be_model(state: object) -> bool:
    trains = isinstance(state, Mapping) and any(keys <= state.keys() for keys in _SIGNATURES)
    return not trains and any(map(is_inexact, nodes(state)))


def _is_flat(state: object) -> bool:
    """Whether it is a dict of only arrays."""
    return isinstance(state, Mapping) and all(isinstance(it, np.ndarray) for it in state.values())
