"""Converts the tensors of a state to arrays, and back to their devices and layouts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.dlpack import from_dlpack

from localsgd.arrays.trees import too_deep
from localsgd.checks import MOST_LEVELS
from localsgd.comm.communicator import Array
from localsgd.operations.checkpoint.trees import KeyPath, checksum, children, name_entry
from localsgd.store.tree import Address, TensorValues, standing_for
from localsgd.torch.device.forms import Form, array_on, tensor_on
from localsgd.torch.model import local_of, with_arrays, with_tensors
from localsgd.torch.model.quantized import CLASS_KEY, has_parts


def address_of_tensor(tensor: Tensor) -> Address:
    local = local_of(tensor)
    return str(local.device), local.data_ptr()


def as_saved(state: Any, others: Collection[Address] = ()) -> Any:
    """The state with arrays, which are valid until a tensor is resized.

    Args:
        others: where the tensors of other parts are, which this state may have, too.
    """

    def convert(path: KeyPath, tensor: Any) -> Any:
        if not isinstance(tensor, Tensor):
            return tensor
        if has_parts(local := local_of(tensor)):
            return with_arrays(local)
        host = local.detach().resolve_conj().resolve_neg().cpu()
        # An array on the tensor itself would forbid resizing it for good.
        values = standing_for(array_on(from_dlpack(host)), _describe(local))
        values.address = address_of_tensor(local)
        if values.address in others:
            values.tensor = {**values.tensor, "shared": True}
        return values

    return _mapped(state, convert)


def _describe(tensor: Tensor) -> dict[str, Any]:
    description: dict[str, Any] = {} if tensor.is_cpu else {"device": str(tensor.device)}
    if not tensor.is_contiguous():
        description["order"] = list(Form.of(tensor).order)
    return description


def as_loaded(saved: Any, current: Any, devices: Iterable[torch.device]) -> Any:
    """A state with tensors in their saved layouts.

    Args:
        current: a state whose tensors say on which device each belongs.
        devices: those of this rank, for a tensor that the current state lacks.
    """
    by_type = {device.type: device for device in devices}

    def convert(path: KeyPath, value: Any) -> Any:
        if not isinstance(value, np.ndarray):
            return with_tensors(value)
        return _new_tensor(value, _entry_at(current, path), by_type)

    return _mapped(saved, convert)


def fill_tensors(
    name: str,
    current: Mapping[Any, Any],
    saved: Any,
    others: Collection[Address],
    devices: Iterable[torch.device],
    *,
    in_place: bool,
) -> Any:
    """The saved state of a dict, with those of its tensors that now have the saved values.

    Args:
        others: where the tensors of the modules are, which only their own parts may change.

    Raises:
        ValueError: if two entries are one tensor, but were saved with different values.
    """
    by_type = {device.type: device for device in devices}
    filled: dict[Address, tuple[KeyPath, Array]] = {}

    def convert(path: KeyPath, value: Any) -> Any:
        if not isinstance(value, TensorValues):
            return with_tensors(value) if isinstance(value, Mapping) else value
        tensor = _entry_at(current, path)
        values = tensor_on(np.asarray(value))
        if not (in_place and _fits(tensor, values)):
            return _new_tensor(value, tensor, by_type)
        address = address_of_tensor(tensor)
        if address in others:
            return tensor if value.tensor.get("shared") else _new_tensor(value, tensor, by_type)
        first, first_value = filled.setdefault(address, (path, value))
        is_repeated = first != path and first_value.shape == value.shape
        if is_repeated and checksum(first_value) != checksum(value):
            raise ValueError(
                f"{name_entry((name, *first))} and {name_entry((name, *path))} share their "
                "memory, but the checkpoint needs separate tensors for them: begin the one "
                "that you do not train with a copy, as in w.clone()"
            )
        with torch.inference_mode(tensor.is_inference()), torch.no_grad():
            local_of(tensor).copy_(values)
        return tensor

    return _mapped(saved, convert)


def _fits(tensor: object, values: Tensor) -> bool:
    if not isinstance(tensor, Tensor) or has_parts(local := local_of(tensor)):
        return False
    return Form.of(values).fits(local) and 0 not in local.stride() and not local.is_meta


def _new_tensor(values: Array, current: object, by_type: Mapping[str, torch.device]) -> Tensor:
    description = getattr(values, "tensor", {})
    tensor = tensor_on(np.asarray(values))
    if "order" in description:
        order = description["order"]
        laid = torch.empty_permuted(tensor.shape, order, dtype=tensor.dtype, device="cpu")
        tensor = laid.copy_(tensor)
    if isinstance(current, Tensor) and not current.is_meta:
        return tensor.to(current.device)
    kind = description.get("device", "cpu").partition(":")[0]
    accelerator = torch.accelerator.current_accelerator(True) if kind != "cpu" else None
    is_available = accelerator is not None and accelerator.type == kind
    return tensor.to(by_type.get(kind, kind if is_available else "cpu"))


def _entry_at(tree: object, path: KeyPath) -> Any:
    for key in path:
        if isinstance(tree, Mapping):
            tree = tree.get(key)
        else:
            is_there = isinstance(tree, list | tuple) and isinstance(key, int) and key < len(tree)
            tree = tree[key] if is_there else None  # type: ignore[index]
    return tree


def _mapped(tree: Any, convert: Callable[[KeyPath, Any], Any], path: KeyPath = ()) -> Any:
    """Converts the leaves; a tensor that was taken apart is one."""
    if isinstance(tree, Tensor | np.ndarray):
        return convert(path, tree)
    if isinstance(tree, Counter):
        return tree
    is_mapping = isinstance(tree, Mapping) and CLASS_KEY not in tree
    if not (is_mapping or type(tree) in (list, tuple)):
        return convert(path, tree)
    if len(path) > MOST_LEVELS:
        raise too_deep(path)
    entries = {key: _mapped(it, convert, (*path, key)) for key, it in children(tree).items()}
    return entries if is_mapping else type(tree)(entries.values())
