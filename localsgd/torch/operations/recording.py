"""What a checkpoint records about torch's models, and how it watches their weights."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torch.nn import DataParallel, Module, Parameter
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils.parametrize import ParametrizationList
from torch.nn.utils.spectral_norm import SpectralNorm

from localsgd.arrays import Rule, Variance, WeightedMean
from localsgd.comm.communicator import Array
from localsgd.core.averager import ModelAverager
from localsgd.operations.checkpoint.last_step import some_of
from localsgd.operations.checkpoint.recording import Parameters
from localsgd.operations.checkpoint.sections import DERIVED, Section, saved_rules
from localsgd.operations.checkpoint.trees import KeyPath
from localsgd.store.names import plain_name
from localsgd.store.tree import Address
from localsgd.torch.adapter import TensorAdapter
from localsgd.torch.device import host_access
from localsgd.torch.distributed import outside_modes
from localsgd.torch.model import adopted_models, buffer_rules, is_sharded, local_of, sharded_like
from localsgd.torch.model.layouts import ParameterSlot
from localsgd.torch.model.quantized import without_quantized
from localsgd.torch.model.sampler import layout_of, sample_of
from localsgd.torch.operations.saved_tensors import address_of_tensor, as_saved

# Merging adapters changes only some of the frozen weights, so more of these are watched.
_FROZEN_TENSORS = 48
_SYMMETRIC = (torch.per_tensor_symmetric, torch.per_channel_symmetric)


class Tensors(Parameters):
    """Finds the tensors of averagers.

    Args:
        find_saved: returns the ids of those that modules and trainings among the parts have.
    """

    def __init__(self, find_saved: Callable[[], set[int]]) -> None:
        self._find_saved = find_saved

    def unsaved(self, averager: ModelAverager) -> list[Array]:
        saved = self._find_saved()
        tensors = [slot.tensor for slot in _slots(averager).values()]
        arrays: list[Array] = as_saved([tensor for tensor in tensors if id(tensor) not in saved])
        return arrays + super().unsaved(averager)

    def addresses(self, averager: ModelAverager) -> dict[str, Address]:
        own = {name: address_of_tensor(slot.tensor) for name, slot in _slots(averager).items()}
        return own or super().addresses(averager)

    @outside_modes()
    def starts(self, averager: ModelAverager) -> Mapping[str, Array]:
        if not isinstance(averager.adapter, TensorAdapter):
            return super().starts(averager)
        slots = _slots(averager)
        with host_access():
            starts = averager.rule.start_of_flush(averager.adapter.placement.arenas)
        tensors = {}
        for name, array in starts.items():
            tensors[name] = sharded_like(slots[name].tensor, slots[name].form.tensor(array))
        arrays: dict[str, Array] = as_saved(tensors)
        return arrays


def _slots(averager: ModelAverager) -> dict[str, ParameterSlot]:
    adapter = averager.adapter
    placed = adapter.placement.current if isinstance(adapter, TensorAdapter) else None
    arenas = () if placed is None else placed.slots()
    return {name: slot for _, slots in arenas for name, slot in slots.items()}


@outside_modes()
def module_section(module: Module, at: KeyPath) -> Section:
    state = module.state_dict(keep_vars=True)
    section = tensors_section(state, at)
    section.omitted = sorted(state.keys() - without_quantized(module, state).keys())
    section.names = _without_parallel_wrappers(module, state)
    section.rules = {key: "keep" for key, value in state.items() if type(value) is Tensor}
    # A model may have buffers that no round could average.
    with suppress(TypeError, ValueError):
        section.rules |= saved_rules(rules_in(module, state))
    if DERIVED in section.rules.values():
        _record_derivations(section, module, state)
    return section


def _record_derivations(section: Section, module: Module, state: Mapping[str, Any]) -> None:
    """Says how to get those derived buffers without the model for which that is possible."""
    keys = {id(value): key for key, value in state.items()}
    layers: list[Any] = list(module.modules())
    for layer in layers:
        for left, right, weight, dim in _spectral_norms(layer):
            if section.rules.get(keys[id(left)]) == DERIVED:
                section.singular[keys[id(left)]] = keys[id(right)], keys[id(weight)], dim
                section.rules |= {keys[id(left)]: "keep", keys[id(right)]: "keep"}
        # The widest symmetric range is that of one worker, and has the largest scale.
        scale = keys.get(id(layer._buffers.get("scale")), "")
        if section.rules.get(scale) == DERIVED and getattr(layer, "qscheme", None) in _SYMMETRIC:
            section.rules[scale] = "max"


def _spectral_norms(layer: Any) -> Iterator[tuple[Tensor, Tensor, Tensor, int]]:
    """Both singular vectors, the weight, and the dimension of its rows."""
    for hook in layer._forward_pre_hooks.values():
        if isinstance(hook, SpectralNorm):
            left, right, weight = (getattr(layer, f"{hook.name}_{it}") for it in ("u", "v", "orig"))
            yield left, right, weight, hook.dim
    if isinstance(layer, ParametrizationList) and layer.is_tensor:
        first: Any = layer[0]
        if "_u" in first._buffers:
            yield first._u, first._v, layer.original, first.dim


def parameters_section(params: Mapping[str, Tensor], at: KeyPath) -> Section:
    """That of a training's parameters, which have their model's names if that has them all."""
    section = tensors_section(params, at)
    for model in adopted_models(params.values()):
        names = {id(param): name for name, param in model.named_parameters()}
        if all(id(param) in names for param in params.values()):
            section.names = {key: names[id(param)] for key, param in params.items()}
    return section


def tensors_section(state: Mapping[str, Any], at: KeyPath) -> Section:
    shards = {key: _block_of(value) for key, value in state.items() if is_sharded(value)}
    return Section(at, is_flat=True, shards=shards)


def _block_of(tensor: Any) -> tuple[list[int], list[int]] | None:
    if any(
        type(placement).__name__ not in ("Shard", "Replicate") for placement in tensor.placements
    ):
        return None
    (chunk,) = tensor.__create_chunk_list__()
    return list(tensor.shape), list(chunk.offsets)


def rules_in(module: Module, state: Mapping[str, Any]) -> dict[str, Rule]:
    """The rules of the buffers in ``state_dict(keep_vars=True)``, by its keys."""
    keys = {id(value): key for key, value in state.items()}
    by_id: dict[int, Rule] = {}
    # The adopted model has the program's own rules, and may be inside of a wrapper.
    for model in (module, *adopted_models(module.parameters())):
        buffers = dict(model.named_buffers(remove_duplicate=False))
        key_of = {name: keys.get(id(buffer), name) for name, buffer in buffers.items()}
        for name, rule in buffer_rules(model).items():
            if isinstance(rule, Variance):
                by_id[id(buffers[name])] = Variance(key_of[rule.mean])
            elif isinstance(rule, WeightedMean):
                by_id[id(buffers[name])] = WeightedMean(key_of[rule.by])
            else:
                by_id[id(buffers[name])] = rule
    return {key: by_id[id(value)] for key, value in state.items() if id(value) in by_id}


def _without_parallel_wrappers(module: Module, keys: Iterable[str]) -> dict[str, str]:
    """The names of the entries to which DDP has added ``module``."""
    prefixes = [
        plain_name(f"{name}." if name else "")
        for name, child in module.named_modules()
        if isinstance(child, DistributedDataParallel | DataParallel)
    ]
    names = {}
    for key in keys if prefixes else ():
        name = plain_name(key)
        for prefix in reversed(prefixes):
            if name.startswith(f"{prefix}module."):
                name = prefix + name.removeprefix(f"{prefix}module.")
        names[key] = name
    return names


def parameters_in(modules: Sequence[Module]) -> dict[object, Tensor]:
    """Their parameters; the sharded ones, also if a forward pass has left them gathered."""
    return {
        (number, key): value
        for number, module in enumerate(modules)
        for key, value in module.state_dict(keep_vars=True).items()
        if isinstance(value, Parameter)
    }


class TensorReader:
    """A ``Reader`` of some of the tensors that a function returns by name."""

    def __init__(self, find: Callable[[], Mapping[object, Tensor]]) -> None:
        self._find = find
        tensors = {name: tensor for name, tensor in find().items() if _is_readable(tensor)}
        trained = [name for name, tensor in tensors.items() if tensor.requires_grad]
        frozen = [name for name, tensor in tensors.items() if not tensor.requires_grad]
        chosen = some_of(trained) + some_of(frozen, _FROZEN_TENSORS)
        self._tensors = {name: tensors[name] for name in chosen}

    @outside_modes()
    def __call__(self, looks_again: bool) -> Tensor | None:
        if looks_again:
            tensors = self._find()
            self._tensors = {name: tensors[name] for name in self._tensors if name in tensors}
        readable = [local_of(tensor) for tensor in self._tensors.values() if _is_readable(tensor)]
        return sample_of(readable) if readable else None


def _is_readable(tensor: Tensor) -> bool:
    """Whether it has plain numbers in its own memory, which a library may free for a while."""
    local = local_of(tensor)
    is_plain = bool(layout_of(local) and local.numel())
    return is_plain and local.data_ptr() != 0 and 0 not in local.stride()
