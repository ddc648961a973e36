"""Copies the model state of rank 0 to all workers, so that they start equal.

Trained parameters are copied in their arenas. This module copies the rest: frozen parameters, all
buffers, and extra state that is a tensor. Without this copy, the first average compares the values
and warns if they differ. Quantized weights are only compared.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

import torch
from torch import Tensor, nn

from localsgd.checks import agreed, difference_of, digest_of, make_equal
from localsgd.comm import MismatchError, all_ranks
from localsgd.comm.communicator import Communicator
from localsgd.comm.support.log import log
from localsgd.torch.device import upload
from localsgd.torch.device.forms import Form, copied, without_repeats
from localsgd.torch.model.buffers import members_of, state_of
from localsgd.torch.model.quantized import codes_of, quantized_weights
from localsgd.torch.model.refusals import check_memory
from localsgd.torch.model.shards import is_sharded, memory_of

_PIECE_BYTES, _COMPARED_CODES = 16 << 20, 4096
_EXTRA = "_extra_state"


def untrained_state(model: nn.Module) -> dict[str, Tensor]:
    """The tensors of a model by full name, without trained or quantized ones, or caches.

    Raises:
        TypeError, ValueError: for a tensor whose values are not in this process.
    """
    quantized = quantized_weights(model)
    found: dict[str, Tensor] = {
        name: param
        for name, param in model.named_parameters()
        if not (param.requires_grad or name in quantized)
    }
    found.update(model.named_buffers())
    for name, tensor in found.items():
        check_memory("parameter" if isinstance(tensor, nn.Parameter) else "buffer", name, tensor)
    for name in _caches(model):
        del found[name]
    for prefix, module in _with_extra_state(model):
        extra = module.get_extra_state()
        if isinstance(extra, Tensor):
            check_memory("extra state", prefix + _EXTRA, extra)
            found[prefix + _EXTRA] = extra
    return found


def described(tensors: Mapping[str, Tensor]) -> list[str]:
    """A description of every tensor, which must be equal on all ranks."""
    return [f"{name!r} {tensor.dtype}{list(tensor.shape)}" for name, tensor in tensors.items()]


def start_equal(model: nn.Module, comm: Communicator, own: Collection[str]) -> None:
    """Copies rank 0's values of ``untrained_state(model)`` and caches to all ranks. Collective.

    It needs 16 MiB of memory, and memory for the largest tensor that has gaps.

    Args:
        own: names of tensors that are not copied, so each rank keeps its values.

    Raises:
        MismatchError: on every rank, if the ranks' models differ; nothing has changed then.
    """
    tensors = agreed(comm, "models", lambda: untrained_state(model), described)
    ranks = all_ranks(comm)
    if (difference := difference_of(comm, _quantized_lines(model))) is not None:
        raise MismatchError(
            f"quantized weights must be equal on all workers, got {difference}: they are not "
            "copied, so load the same model on all"
        )
    for name, tensor in tensors.items():
        _send(tensor.clone() if name in own else tensor, comm if is_sharded(tensor) else ranks)
    copy_caches(model, comm, own)
    if ranks.rank != 0:
        for prefix, module in _with_extra_state(model):
            if prefix + _EXTRA in tensors:
                module.set_extra_state(tensors[prefix + _EXTRA])


def differing(comm: Communicator, tensors: Mapping[str, Tensor]) -> list[str]:
    """The names of the tensors whose values differ between ranks. Collective.

    Raises:
        MismatchError: on every rank, if shapes or dtypes differ.
    """
    if not tensors:
        return []
    agreed(comm, "parameters", lambda: tensors, described)
    digests = comm.collect(_digests(tensors), label="initial values")
    return [name for name, *own in zip(tensors, *digests, strict=True) if len(set(own)) > 1]


def copy_from_first(comm: Communicator, tensors: Iterable[Tensor]) -> None:
    """Gives all ranks rank 0's values of tensors, which must have the same forms. Collective."""
    for tensor in tensors:
        _send(tensor, comm)


def copy_caches(model: nn.Module, comm: Communicator, own: Collection[str]) -> None:
    """Copies rank 0's buffers that are not saved, unless their shapes differ. Collective."""
    ranks = all_ranks(comm)
    caches = {name: cache for name, cache in _caches(model).items() if name not in own}
    lines = dict(zip(caches, described(caches), strict=True))
    of_ranks = ranks.collect(lines, label="buffers that are not saved")
    for name, line in of_ranks[0].items():
        if all(theirs.get(name) == line for theirs in of_ranks):
            _send(caches[name], ranks)


def _caches(model: nn.Module) -> dict[str, Tensor]:
    members = {name: member for name, member in members_of(model).items() if not member.persistent}
    return state_of(members)


def warn_of_other_values(comm: Communicator, tensors: Mapping[str, Tensor]) -> None:
    """Warns once, on rank 0, if tensors that should be equal differ, naming the first. Collective.

    It is not an error, since torch's averagers also accept different values.
    """
    advice = (
        "localsgd.torch.adopt(model) copies those of rank 0 to all; if ranks hold different stages "
        "of a pipeline, pass process_group=localsgd.Workers.of(n, localsgd.torch.world()), with n "
        "ranks for each model"
    )
    _warn(comm, _digests(tensors), "from different values", advice)


def warn_of_other_rates(comm: Communicator, params: object) -> None:
    """Warns once, on rank 0, if the learning rates of parameter groups differ. Collective."""
    groups = params if isinstance(params, list) else []
    lines = [
        f"group {index} with lr {float(group['lr'])}"
        for index, group in enumerate(groups)
        if isinstance(group, dict) and group.get("lr") is not None
    ]
    advice = "an optimizer's state must be loaded on every rank"
    _warn(comm, lines, "with different learning rates", advice)


def _quantized_lines(model: nn.Module) -> list[str]:
    """For each quantized weight, a digest of its first codes."""
    weights = quantized_weights(model).items()
    return _digests({name: codes_of(it).flatten()[:_COMPARED_CODES] for name, it in weights})


def _digests(tensors: Mapping[str, Tensor]) -> list[str]:
    return [
        f"{name!r} with digest {digest_of(copied(_laid_out(codes_of(it))[1]).numpy())[:16]}"
        for name, it in tensors.items()
    ]


def _warn(comm: Communicator, lines: list[str], how: str, advice: str) -> None:
    difference = difference_of(comm, lines)
    if difference is not None and all_ranks(comm).rank == 0:
        log.warning(f"the ranks start {how}: {difference}; {advice}")


def _with_extra_state(model: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    for prefix, module in model.named_modules():
        if type(module).get_extra_state is not nn.Module.get_extra_state:
            yield f"{prefix}." if prefix else "", module


def _send(tensor: Tensor, comm: Communicator) -> None:
    """Copies rank 0's values of a tensor to all ranks, in place. Collective."""
    laid, whole = _laid_out(tensor)
    for piece in torch.split(whole, _PIECE_BYTES) if whole.numel() else ():
        sent = copied(piece).numpy()
        make_equal(comm, sent)
        if comm.rank != 0:
            upload([(piece, torch.from_numpy(sent))])
    if comm.rank != 0 and whole.data_ptr() != laid.data_ptr():
        laid.copy_(whole.view(laid.dtype).reshape(laid.shape))


def _laid_out(tensor: Tensor) -> tuple[Tensor, Tensor]:
    """The elements in memory order, and their bytes; a dense tensor is not copied."""
    laid = without_repeats(memory_of(tensor).detach())
    laid = laid.permute(Form.of(laid).order)
    whole = laid.resolve_conj().resolve_neg().contiguous()
    return laid, whole.reshape(-1).view(torch.uint8)
