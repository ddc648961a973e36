"""A communication hook for DDP that averages gradients in a warm-up, and then only within hosts.

It reduces DDP's buckets in place and in DDP's order, between hosts in the background of the
backward pass, and on the devices if a backend connects these. Unlike torch's hook, it makes and
checks the groups at the start, not during training, and saves the counter of the warm-up.

Source: torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook (PyTorch 2.13).
"""

import warnings
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as of_torch
from torch.futures import Future

from localsgd.checks import agreed, caller_level, checked_count, checked_flag
from localsgd.comm import Communicator, Traffic
from localsgd.torch.device import mean_of_bucket, to_host, upload
from localsgd.torch.device.forms import Form
from localsgd.torch.distributed import ProcessGroup, communicator, has_this_rank, of_host
from localsgd.torch.distributed.groups import has_world
from localsgd.torch.distributed.modes import keep_hooks_in_thread
from localsgd.torch.wiring import HookWarmup, all_warmups, hook_states, mean_of_sparse

# DDP checks the annotations of a hook and does not accept strings, so this module has no postponed
# annotations. torch's stubs do not name the class, and some builds of torch do not have it.
if TYPE_CHECKING:
    Bucket = Any
else:
    Bucket = getattr(dist, "GradBucket", object)


class PostLocalSGDState(of_torch.PostLocalSGDState):
    """The state of ``post_localSGD_hook``; make one for each model.

    It is an instance of torch's class, for which Lightning starts to average the model.

    A ``PostLocalSGDOptimizer`` of the model saves and loads ``iter``. If steps have several passes,
    the warm-up lasts until that of its averager ends, for up to ``start_localSGD_iter`` steps.

    Attributes:
        process_group: the workers that average during the warm-up, as passed.
        subgroup: the workers that average after it, as passed.
        start_localSGD_iter: the length of the warm-up, in synchronized backward passes.
        post_local_gradient_allreduce: whether gradients are averaged after the warm-up.
        iter: the number of passes so far; it stops at the end of the warm-up.
    """

    __slots__ = ("_groups", "_warmups")

    def __init__(
        self,
        process_group: ProcessGroup,
        subgroup: ProcessGroup,
        start_localSGD_iter: int,  # noqa: N803  torch's name
        post_local_gradient_allreduce: bool = True,
    ) -> None:
        """Collective. Before the job is connected, the first backward pass makes the groups.

        Args:
            process_group: the workers that average during the warm-up; None for all.
            subgroup: the workers that average with this rank after it; None for those of its host.
            start_localSGD_iter: the length of the warm-up, in synchronized backward passes.
            post_local_gradient_allreduce: with False, gradients are not averaged after the warm-up.

        Raises:
            TypeError, ValueError: for an invalid argument, or a group without this rank.
            MismatchError: on every rank, if the arguments differ between ranks.
        """
        self.process_group, self.subgroup = process_group, subgroup
        self.start_localSGD_iter = start_localSGD_iter
        self.post_local_gradient_allreduce = post_local_gradient_allreduce
        self.iter = 0
        # For each training that it has looked at, whether that trains its model.
        self._warmups: WeakKeyDictionary[HookWarmup, bool] | None = None
        # The workers that average gradients in the warm-up, and after it (None: none).
        self._groups: tuple[Communicator, Communicator | None] | None = None
        if process_group is not None or has_world():
            self.connect()
        else:
            # Lightning takes the state before it starts its ranks and chooses their backend.
            self._check()

    def __setattr__(self, name: str, value: Any) -> None:
        """As in torch, the groups may be changed on all ranks between two passes."""
        names = "process_group", "subgroup", "post_local_gradient_allreduce"
        if name in names and value is not getattr(self, name, value):
            self._groups = None
        super().__setattr__(name, value)

    def connect(self) -> None:
        """Makes the groups if needed, as at the first use after unpickling. Collective.

        Raises:
            TypeError, ValueError, MismatchError: as the constructor.
        """
        if self._groups is None:
            if not has_this_rank(self.process_group):
                raise ValueError("this rank must be a member of process_group")
            all_workers = communicator(self.process_group)
            agreed(all_workers, "hook states", self._check, lambda _: self._lines())
            near = None
            if self.post_local_gradient_allreduce:
                given = self.subgroup is not None
                near = communicator(self.subgroup) if given else of_host(all_workers)
            self._groups = all_workers, near
            keep_hooks_in_thread()

    def maybe_increase_iter(self, bucket: Bucket) -> None:
        """Counts a backward pass of the warm-up, at its last bucket."""
        if bucket.is_last():
            self.iter += 1

    def state_dict(self) -> dict[str, Any]:
        """Returns what a resumed run needs, as JSON values."""
        return {"iter": self.iter, "start_localSGD_iter": self.start_localSGD_iter}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a ``state_dict``; not collective.

        Warns:
            UserWarning: if it was saved with another ``start_localSGD_iter``, which is ignored.

        Raises:
            TypeError, ValueError: if it does not fit; nothing has changed.
        """
        for key in ("iter", "start_localSGD_iter"):
            if not isinstance(state_dict, Mapping) or key not in state_dict:
                raise ValueError(f"a hook's state dict must have {key!r}, got {state_dict!r}")
        passes = checked_count("iter", state_dict["iter"], at_least=0)
        if state_dict["start_localSGD_iter"] != self.start_localSGD_iter:
            warnings.warn(
                f"Loaded state was saved with start_localSGD_iter "
                f"{state_dict['start_localSGD_iter']}; this state continues with "
                f"{self.start_localSGD_iter}.",
                stacklevel=caller_level(),
            )
        self.iter = passes

    def group_of(self, bucket: Bucket) -> Communicator | None:
        """The workers that average this bucket, or None; also counts the warm-up."""
        self.connect()
        assert self._groups is not None
        if self._warmups is None or self.iter < self.start_localSGD_iter:
            self._find_trainings()
        is_warming_up = self.is_warming_up()
        if self.iter < self.start_localSGD_iter:
            self.maybe_increase_iter(bucket)
        return self._groups[0] if is_warming_up else self._groups[1]

    def is_warming_up(self) -> bool:
        """Whether the next pass averages over all workers."""
        start = self.start_localSGD_iter
        if self.iter < start:
            return True
        warmups = () if self._warmups is None else self._warmups.items()
        return any(warmup.lasts(start) for warmup, is_own in warmups if is_own)

    def communicates(self) -> bool:
        """Whether later passes may wait for other workers. Collective as ``connect``."""
        self.connect()
        assert self._groups is not None
        everybody, near = self._groups
        if self._warmups is None:
            self._find_trainings()
        return (self.is_warming_up() and everybody.size > 1) or (near is not None and near.size > 1)

    def _count_traffic(self, traffic: Traffic) -> None:
        for warmup, is_own in [*(self._warmups or {}).items()]:
            if is_own:
                warmup.count_traffic(traffic)

    def _find_trainings(self) -> None:
        if self._warmups is None:
            self._warmups = WeakKeyDictionary()
        for warmup in all_warmups():
            if warmup not in self._warmups:
                self._warmups[warmup] = self in warmup.states(seeks_again=True)

    def __deepcopy__(self, memo: dict[int, Any]) -> "PostLocalSGDState":
        """A copy with its own counter, for the same workers; not collective."""
        copied = type(self).__new__(type(self))
        memo[id(self)] = copied
        for name in (*of_torch.PostLocalSGDState.__slots__, "_groups"):
            setattr(copied, name, getattr(self, name))
        copied._warmups = None
        return copied

    def __getstate__(self) -> dict[str, Any]:
        """The arguments and the counter. The unpickled state uses all workers of its job."""
        if self.process_group is not None or self.subgroup is not None:
            raise TypeError(
                "a hook's state can only be pickled if its groups are None, got "
                f"{self.process_group!r} and {self.subgroup!r}: save its state_dict()"
            )
        return {
            "start_localSGD_iter": self.start_localSGD_iter,
            "post_local_gradient_allreduce": self.post_local_gradient_allreduce,
            "iter": self.iter,
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.process_group = self.subgroup = self._groups = self._warmups = None
        for name, value in state.items():
            setattr(self, name, value)

    def _check(self) -> None:
        start, within = self.start_localSGD_iter, self.post_local_gradient_allreduce
        self.start_localSGD_iter = checked_count("start_localSGD_iter", start, at_least=0)
        self.post_local_gradient_allreduce = checked_flag("post_local_gradient_allreduce", within)
        if self.post_local_gradient_allreduce and not has_this_rank(self.subgroup):
            raise ValueError("this rank must be a member of subgroup")

    def _lines(self) -> list[str]:
        return [
            f"start_localSGD_iter {self.start_localSGD_iter}",
            f"post_local_gradient_allreduce {self.post_local_gradient_allreduce}",
            f"subgroup {'of the host' if self.subgroup is None else 'given'}",
        ]


def post_localSGD_hook(  # noqa: N802  torch's name
    state: PostLocalSGDState, bucket: Bucket
) -> Future[Tensor]:
    """Averages a bucket of DDP's gradients over all workers during the warm-up, then by host.

    Register it by ``model.register_comm_hook(state, post_localSGD_hook)``. The first
    ``start_localSGD_iter`` backward passes average over ``process_group``, later ones over
    ``subgroup`` or not at all. Passes under ``no_sync`` do not count.

    Returns:
        A future of the bucket's tensor with the mean, or with the error of the reduction.
    """
    buffer = bucket.buffer()
    group = state.group_of(bucket)
    if group is None or buffer.is_sparse:
        done: Future[Tensor] = Future()
        done.set_result(buffer if group is None else mean_of_sparse(group, buffer))
        return done
    if buffer.device.type != "cpu":
        return mean_of_bucket(group, buffer) or _reduced_on_host(buffer, group)
    future: Future[Tensor] = Future()
    array = Form.of(buffer).array(buffer)

    def reduce(comm: Communicator) -> None:
        before = comm.traffic
        try:
            comm.allreduce(array, "mean", label="gradients")
        except Exception as error:
            # type: torch annotates the error as if it were the result
            future.set_exception(error)  # type: ignore[arg-type]
        else:
            state._count_traffic(comm.traffic - before)
            future.set_result(buffer)

    if len(group.topology.hosts) == 1:
        # In the background it would only take memory bandwidth from the backward pass.
        reduce(group)
    else:
        group.start(reduce)
    return future


def waits_in_passes(ddp: Any) -> bool:
    """Whether a DDP wrapper has the hook, and its passes need other workers. Collective."""
    states = hook_states(ddp)
    has_others = dist.get_world_size(ddp.process_group) > 1
    if states and has_others and ddp.broadcast_buffers and any(True for _ in ddp.buffers()):
        return True
    return any(map(_communicates, states))


def _communicates(state: Any) -> bool:
    if isinstance(state, PostLocalSGDState):
        return state.communicates()
    if state.iter < state.start_localSGD_iter:
        return dist.get_world_size(state.process_group) > 1
    return bool(state.post_local_gradient_allreduce) and dist.get_world_size(state.subgroup) > 1


def _reduced_on_host(buffer: Tensor, group: Communicator) -> Future[Tensor]:
    """Averages a bucket of another device on the host, in order with the device's work."""
    if group.size > 1:
        (host,) = to_host([buffer])
        group.allreduce(Form.of(host).array(host), "mean", label="gradients")
        upload([(buffer, host)])
    future: Future[Tensor] = Future(devices=[buffer.device])
    future.set_result(buffer)
    return future
