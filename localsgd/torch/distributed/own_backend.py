"""A backend of torch.distributed that talks through localsgd's communicator.

So frameworks need no connections of their own, and their collectives have the deadlines and the
messages of a round. torch calls some methods by other names in earlier versions.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from localsgd.comm import Request
from localsgd.comm.groups.group import Group
from localsgd.torch.distributed import tensor_collectives as collectives
from localsgd.torch.distributed.mailbox import Mailbox
from localsgd.torch.distributed.modes import keep_hooks_in_thread

NAME = "localsgd"
# In older versions of torch, native code does not keep a work of Python alive.
_NOT_WAITED: deque[_Running] = deque(maxlen=256)

# type: torch's stubs do not have all of it
_NATIVE: Any = torch._C._distributed_c10d

Tensors = Sequence[Tensor]


class _Running(dist.Work):
    """A collective in the background."""

    def __init__(self, comm: Group, work: Callable[[], None], result: Tensors) -> None:
        super().__init__()
        self._result, self._future = [*result], torch.futures.Future[Any]()
        self._request: Request = comm.start(lambda _: self._run(work))
        _NOT_WAITED.append(self)

    def _run(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:
            self._future.set_exception(error)
            raise
        self._future.set_result(self._result)

    def is_completed(self) -> bool:
        return self._request.done()

    def wait(self, timeout: timedelta | None = None) -> bool:
        self._release()
        self._request.wait(timeout.total_seconds() if timeout else None)
        return True

    def result(self) -> list[Tensor]:
        return self._result

    def get_future(self) -> Any:
        self._release()
        # Native code notices an error only if a callback raises it.
        return self._future.then(lambda future: future.value())

    def _release(self) -> None:
        with suppress(ValueError):
            _NOT_WAITED.remove(self)


def _op(options: Any) -> str:
    """The name of a reduction, such as "SUM"."""
    op = getattr(options, "reduceOp", options or dist.ReduceOp.SUM)
    return str(getattr(op, "op", op).name)


def _listed(tensors: Tensor | Tensors) -> Tensors:
    """The methods of torch's groups also take a single tensor."""
    return [tensors] if isinstance(tensors, Tensor) else tensors


# type: torch's stubs have several overloads of each method
_Base: Any = dist.ProcessGroup


class OwnGroup(_Base):  # type: ignore[misc]
    """A group of torch.distributed with some ranks of ``parent``. Collective among them.

    Its deadline is ``timeout``, unless the user has set one for localsgd.
    """

    def __init__(self, parent: Group, members: Sequence[int], timeout: timedelta) -> None:
        super().__init__(members.index(parent.rank), len(members))
        keep_hooks_in_thread()
        self._parent, self._members, self._name, self._purpose = parent, members, "", ""
        self._comm = parent.subgroup(members, usual_deadline_s=timeout.total_seconds())
        self._mailbox, self._lock, self._count = Mailbox(self._comm), threading.RLock(), 0

    def new_communicator(self) -> Group:
        """A group of the same ranks for rounds, which run beside the program's collectives."""
        return self._parent.subgroup(self._members)

    def _run(self, work: Callable[[Group], None], result: Tensors, options: Any) -> dist.Work:
        """Runs a collective, in the background if the caller does not wait for it at once."""
        comm = self._comm
        # Another thread would not see the caller's stream of a device.
        is_async = getattr(options, "asyncOp", True) and all(it.is_cpu for it in result)
        with self._lock:
            self._count += 1
            # While Python ends, no work can start in another thread.
            if is_async and result and threading.main_thread().is_alive():
                return _Running(comm, lambda: work(comm), result)
            work(comm)
        future = torch.futures.Future[Any]()
        future.set_result([*result])
        done: dist.Work = _NATIVE._create_work_from_future(future)
        return done

    def barrier(self, opts: Any = None) -> dist.Work:
        return self._run(Group.barrier, [torch.empty(0)], opts)

    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        self.barrier().wait(timeout)

    def broadcast(self, tensors: Tensor | Tensors, opts: Any = 0) -> dist.Work:
        (tensor,), root = _listed(tensors), getattr(opts, "rootRank", opts)
        return self._run(lambda comm: collectives.broadcast(comm, tensor, root), [tensor], opts)

    def allreduce(self, tensors: Tensor | Tensors, opts: Any = None) -> dist.Work:
        listed, op = _listed(tensors), _op(opts)

        def work(comm: Group) -> None:
            for tensor in listed:
                collectives.all_reduce(comm, tensor, op)

        return self._run(work, listed, opts)

    allreduce_coalesced = allreduce

    def reduce(self, tensors: Tensors, opts: Any) -> dist.Work:
        is_root = opts.rootRank == self._comm.rank
        return self.allreduce([it if is_root else it.detach().clone() for it in tensors], opts)

    def allgather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> dist.Work:
        def work(comm: Group) -> None:
            for own, tensor in zip(outputs, inputs, strict=True):
                collectives.all_gather(comm, own, tensor)

        return self._run(work, [tensor for own in outputs for tensor in own], opts)

    def allgather_coalesced(
        self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None
    ) -> dist.Work:
        return self.allgather([*zip(*outputs, strict=True)], inputs, opts)

    def all_gather_single_coalesced(
        self, outputs: Tensors, inputs: Tensors, opts: Any = None
    ) -> dist.Work:
        def work(comm: Group) -> None:
            for output, tensor in zip(outputs, inputs, strict=True):
                collectives.all_gather_flat(comm, output, tensor)

        return self._run(work, outputs, opts)

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> dist.Work:
        return self.all_gather_single_coalesced([output], [tensor], opts)

    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _allgather_base = all_gather_single

    def reduce_scatter(
        self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any = None
    ) -> dist.Work:
        op = _op(opts)

        def work(comm: Group) -> None:
            for output, parts in zip(outputs, inputs, strict=True):
                collectives.reduce_scatter(comm, output, parts, op)

        return self._run(work, outputs, opts)

    def reduce_scatter_single_coalesced(
        self, outputs: Tensors, inputs: Tensors, opts: Any = None
    ) -> dist.Work:
        parts = [it.detach().reshape(self._comm.size, -1).unbind() for it in inputs]
        return self.reduce_scatter(outputs, parts, opts)

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> dist.Work:
        return self.reduce_scatter_single_coalesced([output], [tensor], opts)

    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    _reduce_scatter_base = reduce_scatter_single

    def _trade(
        self, outputs: dict[int, Tensor], inputs: dict[int, Tensor], result: Tensors, opts: Any
    ) -> dist.Work:
        return self._run(lambda comm: collectives.all_to_all(comm, outputs, inputs), result, opts)

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> dist.Work:
        return self._trade(dict(enumerate(outputs)), dict(enumerate(inputs)), outputs, opts)

    def all_to_all_single(
        self,
        output: Tensor,
        tensor: Tensor,
        output_sizes: list[int] | None,
        input_sizes: list[int] | None,
        opts: Any = None,
    ) -> dist.Work:
        def parts(whole: Tensor, sizes: list[int] | None) -> dict[int, Tensor]:
            size = self._comm.size
            return dict(enumerate(torch.split(whole.data, sizes or [len(whole) // size] * size)))

        return self._trade(parts(output, output_sizes), parts(tensor, input_sizes), [output], opts)

    alltoall_base = all_to_all_single

    def gather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any) -> dist.Work:
        found = outputs[0] if opts.rootRank == self._comm.rank else []
        return self._trade(
            dict(enumerate(found)), {opts.rootRank: inputs[0]}, found or inputs, opts
        )

    def scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any) -> dist.Work:
        sent = inputs[0] if opts.rootRank == self._comm.rank else []
        return self._trade({opts.rootRank: outputs[0]}, dict(enumerate(sent)), outputs, opts)

    def send(self, tensors: Tensors, dest: int, tag: int) -> dist.Work:
        return self._mailbox.send(tensors[0], dest, tag)

    def recv(self, tensors: Tensors, source: int, tag: int) -> dist.Work:
        return self._mailbox.receive(tensors[0], source, tag)

    def recv_anysource(self, tensors: Tensors, tag: int) -> dist.Work:
        return self._mailbox.receive(tensors[0], None, tag)

    @property
    def _device_types(self) -> list[torch.device]:
        # While torch creates a group, it would give one with devices a flight recorder, which
        # needs a native backend.
        is_created = self in dist.distributed_c10d._world.pg_map
        return [torch.device("cpu")] if is_created else []

    def _get_sequence_number_for_group(self) -> int:
        return self._count

    def getBackendName(self) -> str:  # noqa: N802
        return NAME

    # torch keeps these in the native backends of a group, and this one has none.
    def getGroupName(self) -> str:  # noqa: N802
        return self._name

    def setGroupName(self, name: str) -> None:  # noqa: N802
        self._name = name

    def getGroupDesc(self) -> str:  # noqa: N802
        return self._purpose

    def setGroupDesc(self, purpose: str) -> None:  # noqa: N802
        self._purpose = purpose

    group_name, group_desc = property(getGroupName), property(getGroupDesc)
    _set_group_name, _set_group_desc = setGroupName, setGroupDesc
