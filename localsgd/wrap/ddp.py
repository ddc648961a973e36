"""All that depends on the private attributes of ``DistributedDataParallel`` and ``Join``.

A wrapper keeps its class, its constructor and its forward pass. Only its reducer is replaced: the
object that the forward pass tells to average the gradients of the next backward pass.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import TYPE_CHECKING, Any
from weakref import finalize, ref

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd.grad_mode import _unsafe_preserve_version_counter
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel, distributed

from localsgd.wrap.messages import say_once

if TYPE_CHECKING:
    from localsgd.wrap.training import Training

NEWEST_TORCH = "2.14"
_METHODS = (
    *("_pre_forward", "will_sync_module_buffers", "_sync_final_model", "_get_ddp_logging_data"),
    *("_remove_autograd_hooks", "register_comm_hook", "_register_builtin_comm_hook", "_lazy_init"),
)
# The calls of a reducer and its logger that only concern buckets and statistics.
_IGNORED = {
    *("prepare_for_forward", "_rebuild_buckets", "_push_all_rebuilt_params", "_delay_all_reduce"),
    *("_set_static_graph", "_set_forward_pass_work_handle", "_check_reducer_finalized"),
    *("set_runtime_stats_and_log", "set_error_and_log", "_set_uneven_input_join"),
    "_set_ddp_runtime_logging_sample_rate",
}
_IGNORED_HOOK = "DDP's communication hook is ignored, since AutoSGD chooses how to compress"


class Reducer:
    """Takes the place of a wrapper's reducer and logger, and follows its backward passes.

    Attributes:
        training: the training that averages the gradients.
        expects_pass: whether DDP would average the gradients of the next backward pass.
        last_gradient_s: when the current pass last gave a parameter its gradient; None if not yet.
    """

    def __init__(self, wrapper: Any, params: Iterable[Tensor], training: Training) -> None:
        self.training, self.expects_pass = training, False
        self.last_gradient_s: float | None = None
        self._logging_data = wrapper.logger._get_ddp_logging_data()
        # A weak reference, since the garbage collector cannot follow torch's hooks.
        myself = ref(self)

        def record(param: Tensor) -> None:
            if (reducer := myself()) is not None:
                reducer.last_gradient_s = time.monotonic()

        for param in params:
            # type: torch does not annotate it
            finalize(self, param.register_post_accumulate_grad_hook(record).remove)  # type: ignore[no-untyped-call]

    # type: torch does not type it
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def prepare_for_backward(self, outputs: object) -> None:
        """Called after a forward pass outside of ``no_sync``; Lightning also calls it itself."""
        self.expects_pass = self.training.is_step_due = True

    def _get_ddp_logging_data(self) -> Any:
        return self._logging_data

    def __getattr__(self, name: str) -> Callable[..., None]:
        if name not in _IGNORED:
            raise AttributeError(
                f"localsgd wrap has replaced DDP's reducer, and does not know its {name!r}, which "
                f"the program or torch {torch.__version__} uses: upgrade localsgd, or do not wrap"
            )
        return _ignore


def _ignore(*arguments: object) -> None:
    pass


def reducer_of(wrapper: DistributedDataParallel) -> Reducer | None:
    """None as long as torch averages the wrapper's gradients."""
    found = vars(wrapper).get("reducer")
    return found if isinstance(found, Reducer) else None


def replace_reducer(wrapper: Any, params: Iterable[Tensor], training: Training) -> Reducer:
    """Gives a wrapper to a training; torch's reducer and its buckets are freed."""
    if (reducer := reducer_of(wrapper)) is not None:
        reducer.training = training
        return reducer
    if wrapper._comm_hooks or wrapper._get_ddp_logging_data().get("comm_hook"):
        say_once(_IGNORED_HOOK)
    wrapper._remove_autograd_hooks()
    # By this flag, a training recognizes a wrapper that averages the same gradients, and warns.
    wrapper._lazy_init_ran = False
    wrapper.reducer = wrapper.logger = reducer = Reducer(wrapper, params, training)
    return reducer


def averaged_params(wrapper: Any) -> dict[str, nn.Parameter]:
    """The parameters whose gradients a new wrapper averages; DDP never changes that choice."""
    named = wrapper.module.named_parameters()
    ignored = wrapper.parameters_to_ignore
    return {name: param for name, param in named if param.requires_grad and name not in ignored}


@contextmanager
def keeping_versions(wrappers: Iterable[nn.Module]) -> Iterator[None]:
    """A block between a forward and a backward pass, whose copies autograd must not notice."""
    with ExitStack() as stack:
        for tensor in {it for each in wrappers for it in (*each.parameters(), *each.buffers())}:
            if not tensor.is_inference():
                stack.enter_context(_unsafe_preserve_version_counter(tensor))
        yield


def copied_buffers(wrapper: Any) -> list[Tensor]:
    """The buffers that DDP copies from rank 0 before each step."""
    named = wrapper.module.named_buffers() if wrapper.broadcast_buffers else ()
    return [buffer for name, buffer in named if name not in wrapper.parameters_to_ignore]


def obstacle(wrapper: Any) -> str:
    """Why a wrapper must stay torch's, and what to change; empty if it need not."""
    size = dist.get_world_size()
    if missing := _missing_methods():
        return (
            f"that of torch {torch.__version__} lacks {missing[0]}: upgrade localsgd, or install "
            f"torch {NEWEST_TORCH} or earlier"
        )
    if size == 1:
        return "the job has only one process: start one on each machine"
    if (members := wrapper.process_group.size()) != size:
        return f"its process_group has {members} of {size} ranks: only one of all is replaced"
    if wrapper.mixed_precision is not None:
        return "it has mixed_precision=: use torch.autocast instead"
    if wrapper._delay_all_reduce_params:
        return "it has delay_all_reduce_named_params=: leave that out"
    if wrapper._use_python_reducer:
        return "its gradients are averaged in compiled code: leave optimize_ddp at its default"
    if hasattr(wrapper, "buffer_hook"):
        return "it has a communication hook for buffers: leave that out"
    if any(hasattr(param, "_in_backward_optimizers") for param in wrapper.module.parameters()):
        return "its optimizer steps during the backward pass: call optimizer.step() instead"
    return ""


def _missing_methods() -> list[str]:
    needed = [(DistributedDataParallel, name) for name in _METHODS]
    return [
        it
        for owner, it in (*needed, (distributed, "_sync_module_states"))
        if not hasattr(owner, it)
    ]


def copy_last_model(wrapper: Any, *, is_last: bool) -> None:
    """Ends a join as DDP does: all get the model of a rank that had most steps. Collective."""
    wrapper._sync_final_model(is_last)


def joined_objects(join: Any) -> list[Any]:
    """The objects for which ranks without data must stand in; none if they just stop."""
    return join._joinables if join._enable and not join._throw_on_early_termination else []


def disable(join: Any) -> bool:
    """Keeps a join from communicating; returns whether ranks without data count in the mean."""
    join._enable = False
    join._set_joinable_configs()
    return bool(join._joinables[0]._divide_by_initial_world_size)


def intercept(
    equal_tensors: Callable[[Mapping[str, Tensor], dist.ProcessGroup], set[str]],
    before_forward: Callable[[DistributedDataParallel], None],
    enter_join: Callable[[Join], None],
    exit_join: Callable[..., None],
) -> None:
    """Changes torch's classes; ``exit_join`` gets the arguments of ``__exit__``."""
    if _missing_methods():
        return

    def sync_states(original: Any, *, params_and_buffers_to_ignore: Any, **named: Any) -> None:
        module = named["module"]
        tensors = dict((*module.named_parameters(), *module.named_buffers()))
        ignored = {*params_and_buffers_to_ignore, *equal_tensors(tensors, named["process_group"])}
        original(params_and_buffers_to_ignore=ignored, **named)

    def pre_forward(original: Any, wrapper: Any, /, *inputs: Any, **named: Any) -> Any:
        before_forward(wrapper)
        return original(wrapper, *inputs, **named)

    def lazy_init(original: Any, wrapper: Any) -> None:
        if reducer_of(wrapper) is None:
            original(wrapper)

    def will_sync_buffers(original: Any, wrapper: Any) -> Any:
        reducer = reducer_of(wrapper)
        return (reducer is None or reducer.training.copies_buffers) and original(wrapper)

    def register_hook(original: Any, wrapper: Any, *arguments: Any, **named: Any) -> None:
        if reducer_of(wrapper) is None:
            original(wrapper, *arguments, **named)
        else:
            say_once(_IGNORED_HOOK)

    def enter(original: Any, join: Join) -> Any:
        enter_join(join)
        return original(join)

    def leave(original: Any, join: Join, *error: Any) -> Any:
        exit_join(join, *error)
        return original(join, *error)

    replacements: Mapping[tuple[object, str], Callable[..., Any]] = {
        (distributed, "_sync_module_states"): sync_states,
        (DistributedDataParallel, "_pre_forward"): pre_forward,
        (DistributedDataParallel, "_lazy_init"): lazy_init,
        (DistributedDataParallel, "will_sync_module_buffers"): will_sync_buffers,
        (DistributedDataParallel, "register_comm_hook"): register_hook,
        (DistributedDataParallel, "_register_builtin_comm_hook"): register_hook,
        (Join, "__enter__"): enter,
        (Join, "__exit__"): leave,
    }
    for (owner, name), replacement in replacements.items():
        setattr(owner, name, around(getattr(owner, name), replacement))


def around(original: Callable[..., Any], replacement: Callable[..., Any]) -> Callable[..., Any]:
    """A function that looks like ``original``, and calls ``replacement(original, …)``.

    ``torch.compile`` leaves it as it is, since it may communicate.
    """
    uncompiled = torch.compiler.disable(replacement)  # type: ignore[no-untyped-call]

    @wraps(original)
    def call(*arguments: Any, **named: Any) -> Any:
        return uncompiled(original, *arguments, **named)

    return call
