"""The collectives of torch.distributed, computed with a communicator.

Tensors may have any dtype, layout and device; they travel as bytes in the host's memory. As with
gloo, results are written in place without autograd noticing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import reduce

import numpy as np
import torch
from torch import Tensor

from localsgd.comm import Communicator, Op
from localsgd.comm.communicator import Array
from localsgd.comm.dtypes import DTYPES

_NUMPY = {getattr(torch, kind.name): kind for kind in DTYPES}
# The reductions of torch that a communicator has, and how all of them combine two tensors.
_DIRECT: dict[str, Op] = {"SUM": "sum", "AVG": "mean", "MIN": "min", "MAX": "max"}
_COMBINE: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "PRODUCT": torch.mul,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}


def bytes_of(tensor: Tensor) -> Array:
    """A tensor's elements in order; its own memory if it is contiguous and on the CPU."""
    if not tensor.numel():
        return np.empty(0, np.uint8)
    flat = tensor.data.cpu().resolve_conj().contiguous().view(-1)
    # A single element may have any stride.
    found: Array = flat.as_strided(flat.shape, (1,)).view(torch.uint8).numpy()
    return found


def as_tensor(data: Array, dtype: torch.dtype) -> Tensor:
    return torch.from_numpy(data).view(dtype) if data.size else torch.empty(0, dtype=dtype)


def write(tensor: Tensor, data: Array) -> None:
    """Gives a tensor these bytes, unless they are its memory.

    Raises:
        ValueError: if it has another size.
    """
    if data.size != tensor.nbytes:
        raise ValueError(
            f"a tensor of shape {tuple(tensor.shape)} and {tensor.dtype} must get {tensor.nbytes} "
            f"bytes, got {data.size}: the ranks' tensors differ"
        )
    if data.size and data.ctypes.data != tensor.data_ptr():
        with torch.inference_mode(tensor.is_inference()):
            tensor.data.copy_(as_tensor(data, tensor.dtype).view(tensor.shape))


def broadcast(comm: Communicator, tensor: Tensor, root: int) -> None:
    data = bytes_of(tensor)
    comm.broadcast(data, root)
    write(tensor, data)


def all_reduce(comm: Communicator, tensor: Tensor, op: str) -> None:
    if tensor.is_sparse:
        _add_sparse(comm, tensor, op)
        return
    data = bytes_of(tensor)
    if op in _DIRECT and tensor.dtype in _NUMPY and (op != "AVG" or tensor.is_floating_point()):
        comm.allreduce(data.view(_NUMPY[tensor.dtype]), _DIRECT[op])
    else:
        data = _combined(comm.gather(data), tensor.dtype, op)
    write(tensor, data)


def all_gather(comm: Communicator, outputs: Sequence[Tensor], tensor: Tensor) -> None:
    for output, data in zip(outputs, comm.gather(bytes_of(tensor)), strict=True):
        write(output, data)


def all_gather_flat(comm: Communicator, output: Tensor, tensor: Tensor) -> None:
    parts = [as_tensor(part, torch.uint8) for part in comm.gather(bytes_of(tensor))]
    write(output, bytes_of(torch.cat(parts)))


def reduce_scatter(comm: Communicator, output: Tensor, inputs: Sequence[Tensor], op: str) -> None:
    parts = _trade(comm, dict(enumerate(inputs)), dict.fromkeys(range(comm.size), output))
    write(output, _combined([*parts.values()], output.dtype, op))


def all_to_all(
    comm: Communicator, outputs: Mapping[int, Tensor], inputs: Mapping[int, Tensor]
) -> None:
    """Sends tensors to ranks, and receives others; both are given by rank."""
    for rank, data in _trade(comm, inputs, outputs).items():
        write(outputs[rank], data)


def _trade(
    comm: Communicator, inputs: Mapping[int, Tensor], expected: Mapping[int, Tensor]
) -> dict[int, Array]:
    """The bytes that ranks send for tensors like the expected ones."""
    sends = {rank: bytes_of(tensor) for rank, tensor in inputs.items()}
    own = sends.pop(comm.rank, None)
    found = {rank: np.empty(tensor.nbytes, np.uint8) for rank, tensor in expected.items()}
    comm.exchange(sends, {rank: data for rank, data in found.items() if rank != comm.rank})
    return found if own is None else {**found, comm.rank: own.copy()}


def _combined(parts: Sequence[Array], dtype: torch.dtype, op: str) -> Array:
    if op not in _COMBINE:
        raise ValueError(f"op must be one of ReduceOp's {', '.join(_COMBINE)}, got {op}")
    result = reduce(_COMBINE[op], (as_tensor(part, dtype) for part in parts))
    return bytes_of((result / len(parts)).to(dtype) if op == "AVG" else result)


def _add_sparse(comm: Communicator, tensor: Tensor, op: str) -> None:
    if op != "SUM":
        raise ValueError(f"op must be ReduceOp.SUM for sparse tensors, got {op}")
    own = tensor.detach().coalesce()
    places = [as_tensor(it, torch.int64) for it in comm.gather(bytes_of(own.indices().T))]
    values = [as_tensor(it, own.dtype) for it in comm.gather(bytes_of(own.values()))]
    total = torch.sparse_coo_tensor(
        torch.cat(places).view(-1, own.sparse_dim()).T,
        torch.cat(values).view(-1, *own.shape[own.sparse_dim() :]),
        own.shape,
        check_invariants=False,
    )
    with torch.no_grad():
        tensor.copy_(total.coalesce())
