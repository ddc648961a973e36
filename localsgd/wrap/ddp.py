"""All that depends on the private attributes of ``DistributedDataParallel``.

A wrapper keeps its class, its forward pass and its ``process_group``. In exact steps it also keeps
its reducer, the object that averages gradients. Other settings get a new reducer of torch, or none.

A reducer must see the forward pass to average the gradients of the backward pass. On a very slow
link, the first setting is chosen between the two, and this module then averages those gradients
itself, after the backward pass.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import finalize, ref

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.futures import Future
from torch.utils.hooks import RemovableHandle

from localsgd.comm.codecs.levels import Levels
from localsgd.comm.support.patches import Feature
from localsgd.torch.gradients.accumulation import Accumulation
from localsgd.torch.model import is_sharded
from localsgd.torch.tuning.copies import digests_of
from localsgd.tuning.timeline import Moment, Timeline
from localsgd.wrap import ranks
from localsgd.wrap.features import DDP, STEPS, uncompiled
from localsgd.wrap.gradients import Route
from localsgd.wrap.handlers import delivering_on_error
from localsgd.wrap.messages import say_once
from localsgd.wrap.optimizers import params_of_module

if TYPE_CHECKING:
    from localsgd.wrap.passes import Passes

# type: torch does not say what it exports
_DIST: Any = dist
NEWEST_TORCH = "2.16"
_MODULE = "torch.nn.parallel.distributed"
_REDUCER = "torch.distributed:Reducer"

REDUCERS = Feature(
    "wrap: replacing DDP's reducer",
    lost="DDP is not replaced, and sends all gradients",
    needs={
        DDP: [
            *("_get_ddp_logging_data", "_ddp_init_helper", "_remove_autograd_hooks"),
            *("_build_params_for_reducer", "_build_debug_param_to_name_mapping"),
        ],
        _REDUCER: [
            *("_delay_all_reduce", "_set_static_graph", "prepare_for_forward", "_rebuild_buckets"),
        ],
        "torch.distributed:Logger": ["_get_ddp_logging_data", "set_runtime_stats_and_log"],
        "torch.distributed": ["_register_comm_hook"],
    },
    attributes={
        DDP: [
            *("reducer", "logger", "parameters_to_ignore", "broadcast_buffers", "buffer_hook"),
            *("_comm_hooks", "_has_rebuilt_buckets", "_static_graph_delay_allreduce_enqueued"),
            *("_delay_all_reduce_params", "_use_python_reducer", "_in_backward_optimizers"),
        ]
    },
    decorator=uncompiled,
)
EQUAL_WEIGHTS = Feature(
    "wrap: not sending equal weights",
    lost="DDP sends the whole model at its start, even if all ranks have it",
    parameters={
        f"{_MODULE}:_sync_module_states": [
            "module",
            "process_group",
            "params_and_buffers_to_ignore",
        ]
    },
    decorator=uncompiled,
)

# The calls of a reducer and its logger that only concern buckets and statistics.
_IGNORED = {
    *("prepare_for_forward", "_rebuild_buckets", "_push_all_rebuilt_params", "_delay_all_reduce"),
    *("_set_static_graph", "_set_forward_pass_work_handle", "_check_reducer_finalized"),
    *("set_runtime_stats_and_log", "set_error_and_log", "_set_uneven_input_join"),
    "_set_ddp_runtime_logging_sample_rate",
}
_IGNORED_HOOK = "DDP's communication hook is ignored, since AutoSGD chooses how to compress"


# The program's wrappers by their ids, the oldest first. The garbage collector removes entries.
WRAPPERS: dict[int, Wrapper] = {}


class Wrapper:
    """Follows one of the program's wrappers, without keeping it alive.

    Attributes:
        params: the parameters whose gradients it averages; DDP never changes that choice.
        accumulation: must learn when their gradients are used or cleared.
        passes: those of its training; None without one.
        expects_pass: whether DDP would average the gradients of the next backward pass.
        first_forward_s: when its first forward pass with gradients began; 0 before that.
        first_digests: those of its parameters at that time, if it had its own hook.
        forward_passes: those with gradients since the last pass that DDP would average.
        last_gradient: when the current pass last gave a parameter its gradient; None if not yet.
        timeline: if set, that moment is also marked on the device.
        is_original: whether it has the reducer and the hook that the program has given it.
        is_left_to_torch: whether it gets no training.
        join_count: in ``join()``, it counts the ranks that have data for the next pass.
        divides_by_count: whether ``join()`` divides the gradients by that number.
    """

    passes: Passes | None = None
    timeline: Timeline | None = None
    last_gradient: Moment | None = None
    join_count: dist.Work | None = None
    expects_pass = is_local = is_left_to_torch = False
    divides_by_count = False
    is_original = True
    first_forward_s = 0.0
    forward_passes = 0
    _route: Route | None = None
    # Set once a pass sends gradients in few bits: whether all ranks have subtracted the same.
    _were_means_equal: Callable[[], bool] | None = None
    # The state and the function of a hook that the program has given to one of our reducers.
    _late_hook: tuple[object, Callable[..., Any]] | None = None
    _overlaps = _is_first_static_pass = False
    # The ids of the parameters that got their gradient last, in this pass and in the one before.
    _latest = _last = 0

    def __init__(self, ddp: Any) -> None:
        self._ddp, myself, ignored = ref(ddp), ref(self), ddp.parameters_to_ignore
        named = ddp.module.named_parameters()
        self.params = {name: it for name, it in named if it.requires_grad and name not in ignored}
        self.nbytes = sum(param.nbytes for param in self.params.values())
        self.first_digests: dict[str, list[str]] = {}
        self.accumulation = Accumulation(say_once, "no_sync()")
        self._reduced, self._are_sparse = ddp._build_params_for_reducer()
        self._names = ddp._build_debug_param_to_name_mapping(self._reduced)

        # With a weak reference, since the garbage collector cannot follow torch's hooks.
        def record(param: Tensor) -> None:
            if (wrapper := myself()) is not None:
                wrapper._latest = id(param)
                if wrapper.timeline is not None and wrapper._last in (0, id(param)):
                    wrapper.last_gradient = wrapper.timeline.now()
                else:
                    wrapper.last_gradient = Moment(time.monotonic())

        params = self.params.values()
        self._hooks = {id(it): it.register_post_accumulate_grad_hook(record) for it in params}
        finalize(ddp, _remove_hooks, self._hooks, 0)
        finalize(ddp, WRAPPERS.pop, id(ddp)).atexit = False
        WRAPPERS[id(ddp)] = self

    @property
    def ddp(self) -> Any:
        return self._ddp()

    @property
    def has_averaged(self) -> bool:
        return self._last != 0

    @property
    def has_hook(self) -> bool:
        return bool(self.ddp._comm_hooks or self.ddp._get_ddp_logging_data().get("comm_hook"))

    @property
    def own_hooks(self) -> list[Callable[..., Any]]:
        """The communication hooks that are not torch's."""
        return [hook for hook, _ in self.ddp._comm_hooks if is_own_hook(hook)]

    def all_have_gradients(self) -> bool:
        """Call it after a backward pass, which may have been that of another model."""
        if all(param.grad is None for param in self.params.values()):
            return False
        if self.join_count is None:
            return True
        (count,) = self.join_count.get_future().wait()
        return bool(count == dist.get_world_size())

    def add_late_hook(self, state: object, hook: Callable[..., Any]) -> None:
        """Registers a hook after gradients have become exact again."""
        if isinstance(self.ddp.reducer, _NoReducer):
            raise RuntimeError(
                "register_comm_hook was called between a forward pass and its backward pass, "
                "during training: call it before the forward pass"
            )
        _DIST._register_comm_hook(self.ddp.reducer, state, hook)
        self._late_hook = state, hook

    def buffered_module(self) -> tuple[nn.Module, Collection[str]]:
        """The module whose buffers DDP copies from rank 0, and the names that it leaves out."""
        ddp = self.ddp
        return ddp.module if ddp.broadcast_buffers else nn.Module(), ddp.parameters_to_ignore

    def use(self, route: Route | None, *, is_local: bool, overlaps: bool = True) -> None:
        """Averages the gradients of all further passes by a route; None keeps this rank's own.

        Args:
            overlaps: whether a reducer may average them during the pass.
        """
        is_same = is_local and self.is_local and (route is None) == (self._route is None)
        is_same |= self.is_original and not is_local and route is not None and not route.codec
        codecs = [None if way is None else way.codec for way in (self._route, route)]
        # The hook follows the route. In 8 bits, results depend on when the reducer was made.
        if all(codecs) and overlaps and self._overlaps:
            is_same |= any(isinstance(codec, Levels) for codec in codecs)
        self._route, self.is_local, self._overlaps, ddp = route, is_local, overlaps, self.ddp
        if is_same or ddp is None:
            return
        if self.is_original and self.has_hook:
            say_once(_IGNORED_HOOK)
        if not isinstance(ddp.reducer, _NoReducer):
            ddp._remove_autograd_hooks()
            ddp.reducer = ddp.logger = _NoReducer(self, ddp.logger._get_ddp_logging_data())
        self.is_original = self._is_first_static_pass = False
        # A new reducer has not seen the last forward pass, and would not average its gradients.
        if not self.expects_pass:
            self._make_reducer()

    def begin_pass(self, *, is_averaged: bool) -> None:
        """Call it before a backward pass that may add to the gradients."""
        if self._route is None or not self._route.has_few_bits:
            self.accumulation.forget()
            return
        self.accumulation.begin_pass()
        if is_averaged:
            self.accumulation.subtract()

    def begin_inner_pass(self) -> None:
        """A loss that caches its gradients runs many passes within the program's. Collective."""
        if self._were_means_equal is not None:
            self._end_sending()
        self.begin_pass(is_averaged=True)

    def after_backward(self) -> None:
        """Call it last after any backward pass, even one that has failed."""
        self.accumulation.restore()
        if self._is_first_static_pass and self.last_gradient and not self.expects_pass:
            # The reducer has counted these gradients, and would wait for as many in every pass.
            self.last_gradient = None
            self.ddp._remove_autograd_hooks()
            self._make_reducer()

    def end_pass(self) -> None:
        """Call it after a backward pass that this wrapper has expected. Collective."""
        ddp, self.expects_pass, self._last = self.ddp, False, self._latest
        self.last_gradient = None
        self.forward_passes = 0
        # Every pass has the same parameters, so the hook of the last one is enough.
        if len(self._hooks) > 1 and not ddp.find_unused_parameters:
            _remove_hooks(self._hooks, self._last)
        if self.is_original or self._route is None:
            return
        if self._is_first_static_pass:
            self._is_first_static_pass = False
            ddp.reducer._delay_all_reduce()
        if isinstance(ddp.reducer, _NoReducer):
            self._route.finish()
            self._begin_sending()
            self.average_now()
            self._make_reducer()
        self._end_sending()

    def _begin_sending(self) -> None:
        assert self._route is not None
        if self._were_means_equal is not None or not self._route.has_few_bits:
            return
        if self.passes is not None and self.passes.replica.is_joined:
            # Ranks without data only send buckets, and have no pass.
            if torch._C._current_graph_task_id() != -1:
                self._were_means_equal = lambda: True
        else:
            self._were_means_equal = self._route.compare(self.accumulation.checksum)

    def _end_sending(self) -> None:
        assert self._route is not None
        were_means_equal = self._were_means_equal
        self._were_means_equal = None
        self._route.finish()
        self.accumulation.end_average(self.params.values() if self._route.has_few_bits else ())
        if were_means_equal is not None and not were_means_equal():
            self.average_now(self._route.exact())

    def prepare_capture(self) -> None:
        """Keeps our reducers out of a graph; ``average_now`` must follow each replay."""
        if not self.is_original:
            is_local, self.is_local = self.is_local, False
            self.use(self._route, is_local=is_local, overlaps=False)

    def average_now(self, route: Route | None = None) -> None:
        """Averages the current gradients without a reducer. Collective."""
        if (route := route or self._route) is None:
            return
        ddp, params = self.ddp, [*self.params.values()]
        if ddp.find_unused_parameters or ddp.static_graph:
            users = torch.tensor([it.grad is not None for it in params]).to(ddp.device, torch.int)
            dist.all_reduce(users, group=route.group())
            for param, count in zip(params, users.tolist(), strict=True):
                if count and param.grad is None:
                    param.grad = torch.zeros_like(param)
        route.average([param.grad for param in params if param.grad is not None])

    def _make_reducer(self) -> None:
        if self._route is None or not self._overlaps:
            return
        ddp = self.ddp
        with ExitStack() as stack, torch.enable_grad():
            stack.callback(setattr, ddp, "process_group", ddp.process_group)
            ddp.process_group = self._route.group()
            for param in self._reduced:
                stack.callback(param.requires_grad_, param.requires_grad)
                param.requires_grad_(True)
            ddp._ddp_init_helper(self._reduced, self._are_sparse, self._names, ddp.static_graph)
        ddp._has_rebuilt_buckets = False
        if ddp.static_graph:
            ddp.reducer._set_static_graph()
            # torch would end the next pass with this average even in ``no_sync``, and fail.
            ddp._static_graph_delay_allreduce_enqueued = self._is_first_static_pass = True
        if self._route.codec is not None:
            _DIST._register_comm_hook(ddp.reducer, ref(self), _start_bucket)
        elif self._late_hook is not None:
            self.add_late_hook(*self._late_hook)


def is_own_hook(hook: Callable[..., Any]) -> bool:
    """Whether a hook is not torch's, or calls such a one, as ``fp16_compress_wrapper`` may."""
    if isinstance(hook, partial):
        parts = [hook.func, *hook.args, *hook.keywords.values()]
    # Unlike ``__module__``, ``functools.wraps`` does not copy this.
    elif getattr(hook, "__globals__", {}).get("__name__", "").startswith("torch."):
        parts = [cell.cell_contents for cell in hook.__closure__ or ()]
    else:
        return True
    return any(map(is_own_hook, filter(callable, parts)))


def _start_bucket(reference: ref[Wrapper], bucket: Any) -> Future[Tensor]:
    """The communication hook of compressed gradients."""
    wrapper = reference()
    assert wrapper is not None and wrapper._route is not None
    if wrapper.join_count is not None and wrapper.divides_by_count:
        # A reducer with a hook does not divide, and the route divides by all ranks.
        (count,) = wrapper.join_count.get_future().wait()
        bucket.buffer().mul_(dist.get_world_size() / count[0])
    wrapper._begin_sending()
    return wrapper._route.start(bucket)


def _remove_hooks(hooks: dict[int, RemovableHandle], kept: int) -> None:
    for key in hooks.keys() - {kept}:
        hooks.pop(key).remove()


class _NoReducer:
    """Takes the place of a wrapper's reducer and logger, and has no buckets."""

    def __init__(self, wrapper: Wrapper, logging_data: Any) -> None:
        self._wrapper, self._get_ddp_logging_data = wrapper, lambda: logging_data
        vars(self).update(dict.fromkeys(_IGNORED, lambda *arguments: None))

    # type: torch does not type it
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def prepare_for_backward(self, outputs: object) -> None:
        self._wrapper.expects_pass = True

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"in local steps this DDP has no reducer, whose {name!r} the program or torch "
            f"{torch.__version__} uses: upgrade localsgd, or pass --settings {{}}"
        )


def obstacle(wrapper: Any) -> str:
    """Why a wrapper must stay torch's, and what to change; empty if it need not."""
    size = dist.get_world_size()
    if size == 1:
        return "the job has only one process: start one on each machine"
    if (members := wrapper.process_group.size()) != size:
        return f"its process_group has {members} of {size} ranks: only one of all is replaced"
    if wrapper.mixed_precision is not None:
        return "it has mixed_precision=: use torch.autocast instead"
    if wrapper._delay_all_reduce_params:
        return "it has delay_all_reduce_named_params=: leave that out"
    if any(map(is_sharded, params_of_module(wrapper.module))):
        return "its parameters are sharded: give each worker a whole model"
    if wrapper._use_python_reducer:
        return "its gradients are averaged in compiled code: leave optimize_ddp at its default"
    if hasattr(wrapper, "buffer_hook"):
        return "it has a communication hook for buffers: leave that out"
    if any(hasattr(param, "_in_backward_optimizers") for param in params_of_module(wrapper.module)):
        return "its optimizer steps during the backward pass: call optimizer.step() instead"
    return ""


def is_replaceable() -> bool:
    """Whether the ranks that have announced themselves all have a known torch; warns if not."""
    return ranks.all_have(STEPS) and ranks.all_have(REDUCERS)


@EQUAL_WEIGHTS.patch(_MODULE, "_sync_module_states")
def _sync_states(original: Any, *, params_and_buffers_to_ignore: Any, **named: Any) -> None:
    ignored = {*params_and_buffers_to_ignore}
    if 1 < named["process_group"].size() == dist.get_world_size():
        ranks.require_all(have_met=True)
        if is_replaceable() and ranks.all_have(EQUAL_WEIGHTS):
            module = named["module"]
            tensors = dict((*module.named_parameters(), *module.named_buffers()))
            ignored |= ranks.equal_tensors(tensors)
    original(params_and_buffers_to_ignore=ignored, **named)


@REDUCERS.patch(DDP, "_pre_forward")
@delivering_on_error
def _pre_forward(original: Any, ddp: Any, /, *inputs: Any, **named: Any) -> Any:
    if torch.is_grad_enabled() and (wrapper := WRAPPERS.get(id(ddp))) is not None:
        if not wrapper.first_forward_s and wrapper.own_hooks:
            wrapper.first_digests = digests_of(wrapper.params)
        wrapper.first_forward_s = wrapper.first_forward_s or time.monotonic()
        wrapper.forward_passes += 1
        if torch._C._current_graph_task_id() != -1:
            wrapper.begin_inner_pass()
        wrapper.join_count = None
        if wrapper.passes is not None:
            wrapper.passes.training.begin_forward()
            chooser = wrapper.passes.training.averager.rule.plan.chooser
            if chooser is not None and chooser.doubts_guess and wrapper.forward_passes == 1:
                # A new reducer arranges its buckets here once, and waits for the other ranks.
                begin_s = time.monotonic()
                prepared = original(ddp, *inputs, **named)
                chooser.leave_out(time.monotonic() - begin_s)
                return prepared
    return original(ddp, *inputs, **named)


@REDUCERS.patch(_REDUCER, "prepare_for_backward")
def _prepare_for_backward(original: Any, reducer: Any, outputs: Any) -> None:
    """Follows a forward pass outside of ``no_sync``; Lightning also calls it itself."""
    original(reducer, outputs)
    for wrapper in [*WRAPPERS.values()]:
        wrapper.expects_pass |= getattr(wrapper.ddp, "reducer", None) is reducer


@REDUCERS.patch(_REDUCER, "_set_forward_pass_work_handle")
def _set_join_count(original: Any, reducer: Any, work: Any, divides_by_all: bool) -> None:
    original(reducer, work, divides_by_all)
    for wrapper in [*WRAPPERS.values()]:
        if getattr(wrapper.ddp, "reducer", None) is reducer:
            wrapper.join_count = work
            wrapper.divides_by_count = not divides_by_all


@REDUCERS.patch(DDP, "_sync_buffers")
def _sync_buffers(original: Any, ddp: Any) -> None:
    if id(ddp) not in WRAPPERS or not WRAPPERS[id(ddp)].is_local:
        original(ddp)


@REDUCERS.patch(DDP, "register_comm_hook", "_register_builtin_comm_hook")
def _register_hook(original: Any, ddp: Any, *arguments: Any, **named: Any) -> None:
    if id(ddp) not in WRAPPERS or WRAPPERS[id(ddp)].is_original:
        original(ddp, *arguments, **named)
    else:
        say_once(_IGNORED_HOOK)
