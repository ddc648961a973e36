"""A backend of torch.distributed for the device, which behaves like NCCL and sends over gloo."""

from __future__ import annotations

import math
import warnings
from collections import deque
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves, tree_map_only

BACKEND = "simccl"


class Link:
    """``Simulation.configure`` sets how long collectives take."""

    bytes_per_s = math.inf


class _Work(dist.Work):
    """As with NCCL, ``wait`` lets the current stream wait, not the host."""

    def __init__(self, event: torch.Event, result: Any) -> None:
        super().__init__()
        self._event, self._result = event, result

    def wait(self, timeout: Any = None) -> bool:
        torch.accelerator.current_stream(self._event.device).wait_event(self._event)
        self._result = None  # it would count as used memory
        return True

    def get_future(self) -> torch.futures.Future[Any]:
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_result(self._result)
        self.wait()
        return future


# Each writes to its first argument.
_COLLECTIVES = (
    *("allreduce_", "allreduce_coalesced_", "broadcast_", "barrier", "alltoall_base_", "alltoall_"),
    *("allgather_", "_allgather_base_", "allgather_into_tensor_coalesced_", "reduce_"),
    *("reduce_scatter_", "_reduce_scatter_base_", "reduce_scatter_tensor_coalesced_"),
)
_REFUSED = ("send", "recv_", "recv_any_source_", "gather_", "scatter_", "allgather_coalesced_")
# C++ does not keep the Python half of these objects alive.
_WORKS: deque[_Work] = deque(maxlen=1024)


@cache
def _stream_of_collectives(device: torch.device) -> torch.Stream:
    return torch.Stream(device)


def _collective(op: Any, *given: Any) -> Any:
    """Only the stream of collectives waits for the others; ``wait`` makes the current follow it."""
    outputs = tree_leaves(given[0])
    device = outputs[0].device
    names = [argument.name for argument in op._schema.arguments]
    at = names.index("process_group")
    backend = dist.ProcessGroup.unbox(given[at])._get_backend(device)
    gloo = dist.ProcessGroup(dist.HashStore(), backend.rank(), backend.size())
    gloo._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, backend)
    gloo._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
    copies = list(tree_map_only(torch.Tensor, torch.ops.sim.peek, given))
    copies[at] = gloo.boxed()
    result = op(*copies)
    sending = result[-1] if isinstance(result, tuple) else result
    # As with NCCL, a barrier holds the host.
    if op is torch.ops.c10d.barrier.default:
        dist.Work.unbox(sending).wait()
    stream = _stream_of_collectives(device)
    stream.wait_stream(torch.accelerator.current_stream(device))
    with torch.get_device_module(device).stream(stream):
        nbytes = sum(output.nbytes for output in outputs)
        torch.ops.sim.await_work(outputs[0], sending, nbytes / Link.bytes_per_s)
        for output, values in zip(outputs, tree_leaves(copies[0]), strict=True):
            torch.ops.sim.deliver(output, values)
    _WORKS.append(work := _Work(stream.record_event(), outputs))
    if not dict(zip(names, given, strict=False)).get("async_op", True):
        torch.accelerator.current_stream(device).wait_stream(stream)
    return (given[0], work.boxed()) if isinstance(result, tuple) else work.boxed()


def _refuse(name: str, *given: Any) -> None:
    raise NotImplementedError(f"{BACKEND} has no {name}")


def register(device_type: str) -> torch.library.Library:
    """Registers the backend, until the result is freed."""
    c10d = torch.library.Library("c10d", "IMPL")
    for name in (*_COLLECTIVES, *_REFUSED):
        op = getattr(torch.ops.c10d, name).default
        kernel = partial(_refuse, name) if name in _REFUSED else partial(_collective, op)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # that it replaces torch's kernel
            c10d.impl(name, kernel, "PrivateUse1", allow_override=True)
    # With ``device_id=``, torch asks the ranks outside of a new group to take part in its split.
    dist.ProcessGroupGloo.perform_nocolor_split = lambda backend, device: None
    dist.Backend.register_backend(BACKEND, dist.ProcessGroupGloo, devices=[device_type])
    return c10d
