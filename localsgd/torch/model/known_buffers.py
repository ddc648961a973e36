"""How to average the buffers of torch's own modules and of other well-known ones.

Examples are statistics of normalization layers, vectors of spectral norms, ranges of quantization
observers, and masks. ``buffers.py`` has the rules of all other buffers.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, cast
from weakref import proxy

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils.parametrize import ParametrizationList
from torch.nn.utils.spectral_norm import SpectralNorm

from localsgd.arrays import Derived, Rule, Variance, WeightedMean
from localsgd.comm.communicator import Array
from localsgd.torch.model.places import on_host
from localsgd.torch.model.shards import is_sharded

# For modules whose class, or a base class, has this name.
_BY_CLASS: Mapping[str, Mapping[str, Rule]] = {
    "FakeQuantizeBase": {"fake_quant_enabled": "equal", "observer_enabled": "equal"},
    # A histogram belongs to its range, so two of them cannot be averaged.
    "HistogramObserver": {
        "histogram": "keep",
        "min_val": "keep",
        "max_val": "keep",
        "eps": "equal",
    },
    "UniformQuantizationObserverBase": {"min_val": "min", "max_val": "max", "eps": "equal"},
    "FixedQParamsObserver": {"scale": "equal", "zero_point": "equal"},
    "_Orthogonal": {"base": "equal"},
    "_WeightedLoss": {"weight": "equal"},
    "BCEWithLogitsLoss": {"weight": "equal", "pos_weight": "equal"},
    "FrozenBatchNorm2d": dict.fromkeys(("weight", "bias", "running_mean", "running_var"), "equal"),
}


def known_rules(model: nn.Module) -> dict[str, Rule]:
    """The rules of all known buffers, by full name."""
    names = {name for name, _ in model.named_buffers(remove_duplicate=False)}
    found: dict[str, Rule] = {}
    for prefix, module in model.named_modules():
        path = f"{prefix}." if prefix else ""
        for key, rule in _rules_of(module, path):
            if path + key in names:
                found.setdefault(path + key, rule)
    return found


def _rules_of(module: nn.Module, path: str) -> Iterator[tuple[str, Rule]]:
    buffers = module._buffers
    for kind in type(module).__mro__:
        yield from _BY_CLASS.get(kind.__name__, {}).items()
    if {"running_mean", "running_var"} <= set(buffers):
        yield "running_mean", "mean"
        yield "running_var", Variance(mean=f"{path}running_mean")
    yield "num_batches_tracked", "max"
    if {"embed", "embed_avg", "cluster_size"} <= set(buffers):
        # The codebook of a vector quantizer: for each code, the sum of its inputs divided by their
        # number.
        yield "embed_avg", "mean"
        yield "cluster_size", "mean"
        yield "embed", WeightedMean(by=f"{path}cluster_size")
        yield "initted", "max"
        yield "inited", "max"
    for key in buffers:
        if key.endswith("_mask") and f"{key.removesuffix('_mask')}_orig" in module._parameters:
            yield key, "equal"  # of torch.nn.utils.prune
    yield from _quantization(module, path)
    yield from _spectral_norms(module, path)


def _quantization(module: nn.Module, path: str) -> Iterator[tuple[str, Rule]]:
    """Scale and zero point of a fake quantization are computed from the observed range."""
    if not any(kind.__name__ == "FakeQuantizeBase" for kind in type(module).__mro__):
        return
    if not hasattr(module, "activation_post_process"):
        return
    owner: Any = proxy(module)

    def compute(index: int, name: str, buffers: Mapping[str, Array]) -> Array:
        observer = copy.deepcopy(owner.activation_post_process)
        observer.cpu()
        for key in ("min_val", "max_val"):
            seen_by = f"{path}activation_post_process.{key}"
            if seen_by in buffers:
                setattr(observer, key, torch.from_numpy(buffers[seen_by].copy()))
        seen = getattr(observer, "min_val", torch.zeros(1))
        if not seen.numel() or bool((seen > getattr(observer, "max_val", seen)).any()):
            return buffers[name]  # no data was observed yet
        found: Array = observer.calculate_qparams()[index].reshape(buffers[name].shape).numpy()
        return found.astype(buffers[name].dtype)

    for index, key in enumerate(("scale", "zero_point")):
        yield key, Derived(partial(compute, index, path + key))


def _spectral_norms(module: nn.Module, path: str) -> Iterator[tuple[str, Rule]]:
    """The singular vectors of weights that are divided by their largest singular value."""
    for hook in module._forward_pre_hooks.values():
        if isinstance(hook, SpectralNorm):
            u, v = f"{hook.name}_u", f"{hook.name}_v"
            weight = partial(_parameter, proxy(module), f"{hook.name}_orig")
            if is_sharded(getattr(module, f"{hook.name}_orig")):
                yield from ((u, "keep"), (v, "keep"))  # no rank has the whole weight
            else:
                yield from _singular_vectors(path, u, v, weight, hook.dim, hook.eps)
    if isinstance(module, ParametrizationList):
        for index, member in enumerate(cast(Iterable[Any], module)):
            if type(member).__name__ == "_SpectralNorm" and "_u" in member._buffers:
                u, v = f"{index}._u", f"{index}._v"
                weight = partial(_parametrized, proxy(module), index)
                if any(map(is_sharded, module.parameters(recurse=False))):
                    yield from ((u, "keep"), (v, "keep"))
                else:
                    yield from _singular_vectors(path, u, v, weight, member.dim, member.eps)


def _singular_vectors(
    path: str, u: str, v: str, weight: Callable[[], Tensor], dim: int, eps: float
) -> Iterator[tuple[str, Rule]]:
    def matrix() -> Tensor:
        return weight().movedim(dim, 0).flatten(1)

    def left(buffers: Mapping[str, Array]) -> Array:
        return _leading_left_vector(matrix(), torch.from_numpy(buffers[path + u].copy())).numpy()

    def right(buffers: Mapping[str, Array]) -> Array:
        product = matrix().mH @ torch.from_numpy(buffers[path + u].copy())
        return functional.normalize(product, dim=0, eps=eps).numpy()

    yield u, Derived(left)
    yield v, Derived(right)


def _leading_left_vector(matrix: Tensor, start: Tensor) -> Tensor:
    """The left singular vector of the largest singular value, computed by power iteration.

    Args:
        matrix: shape ``(n, m)``.
        start: shape ``(n,)``, not orthogonal to the result.
    """
    vector, largest = start, 0.0
    for _ in range(1_000):
        product = matrix @ functional.normalize(matrix.mH @ vector, dim=0)
        found = float(torch.linalg.vector_norm(product))
        if not found > 0.0:
            break
        vector = product / found
        if found <= largest * (1 + 1e-6):
            break
        largest = found
    return vector


def _parameter(module: Any, key: str) -> Tensor:
    return on_host([getattr(module, key)])[0]


def _parametrized(chain: Any, index: int) -> Tensor:
    """The weight that parametrization number ``index`` of a chain gets."""
    keys = ["original"] if chain.is_tensor else [f"original{i}" for i in range(chain.ntensors)]
    values = on_host([getattr(chain, key) for key in keys])
    if index == 0:
        return values[0]
    device = getattr(chain, keys[0]).device
    value = chain[0](*(value.to(device) for value in values))
    for earlier in list(chain)[1:index]:
        value = earlier(value)
    found: Tensor = value.detach().cpu()
    return found
