"""Selects the parameters to average, from all forms of ``params`` that torch accepts.

Source: torch.distributed.algorithms.model_averaging.utils (PyTorch 2.13).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.nn import Parameter

type Params = Iterable[Parameter] | Iterable[dict[str, Any]]


def get_params_to_average(params: Params) -> list[Tensor]:
    """Returns the parameters that have a gradient on this rank; not collective.

    ``params`` are parameters or parameter groups.

    Raises:
        NotImplementedError: for an element that is neither a parameter nor a group.
        KeyError: for a group without ``"params"``.
    """
    return [tensor for _, tensor in _listed(params) if tensor.grad is not None]


def trained_params(params: Params) -> dict[str, Tensor]:
    """The parameters that training changes, by the name or the number that their group gives.

    These are all that require a gradient or have one, so the result does not depend on which layers
    this rank used in the last step.

    Raises:
        NotImplementedError, KeyError: as ``get_params_to_average``.
    """
    return {
        name: tensor
        for name, tensor in params_in(params).items()
        if tensor.requires_grad or tensor.grad is not None
    }


def params_in(params: Params) -> dict[str, Tensor]:
    """The parameters by the name or the number that their group gives."""
    found: dict[str, Tensor] = {}
    for name, tensor in _listed(params):
        # Groups of different modules may use the same names.
        while found.get(name, tensor) is not tensor:
            name += " again"
        found[name] = tensor
    return found


def tensors_in(params: Params) -> list[Tensor]:
    """The parameters of all groups in order, without names; errors as in ``params_in``."""
    found: list[Tensor] = []
    for entry in params:
        found += _of_group(entry) if type(entry) is dict else params_in([entry]).values()  # type: ignore[arg-type]
    return found


def names_in(index: int, group: Mapping[str, Any]) -> list[str]:
    """The names of a group's parameters; numbers if they have none."""
    names: list[str] = group.get("param_names") or [
        f"{index}.{place}" for place in range(len(_of_group(group)))
    ]
    return names


def _of_group(group: Mapping[str, Any]) -> Sequence[Tensor]:
    """As for an optimizer of torch, a group may have a single tensor instead of a list."""
    params: Tensor | Sequence[Tensor] = group["params"]
    return [params] if isinstance(params, Tensor) else params


def _listed(params: Params) -> list[tuple[str, Tensor]]:
    listed: list[tuple[str, Tensor]] = []
    for index, entry in enumerate(params):
        if isinstance(entry, Parameter):
            listed.append((str(index), entry))
        elif isinstance(entry, Mapping):
            listed.extend(zip(names_in(index, entry), _of_group(entry), strict=True))
        else:
            raise NotImplementedError(
                f"params must hold parameters or parameter groups, got {type(entry)}"
            )
    return listed
