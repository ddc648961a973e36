"""``PostLocalSGDOptimizer`` for torch optimizers.

For torch and its libraries it is an ``Optimizer`` with hooks and closures, which can be copied and
pickled. Everything else is as in ``localsgd``, but that gradients are averaged in backward passes.

Source: torch.distributed.optim.PostLocalSGDOptimizer (PyTorch 2.13).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial
from inspect import signature
from typing import Any

import torch
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from localsgd.arrays.resizing import SavedStates
from localsgd.checks import checked_count
from localsgd.comm import NON_MEMBER
from localsgd.core import optimizer as training
from localsgd.core.attributes import Shared
from localsgd.core.averager import ModelAverager
from localsgd.core.options.optimizer_state import State
from localsgd.core.options.several_optimizers import optimizers_in
from localsgd.core.protocols import Averager, load_together
from localsgd.lr import Rate, begin_rate
from localsgd.torch.adapting import CoreAverager
from localsgd.torch.gradients import GradientStage
from localsgd.torch.local_step import check_not_captured, local_step
from localsgd.torch.model import (
    ModuleBuffers,
    check_no_masters,
    check_optimizer,
    check_workers,
)
from localsgd.torch.model.adoption import adopt_with, check_model
from localsgd.torch.options.checkpointing import makes_state, with_mark, without_mark
from localsgd.torch.options.distributed_states import without_incomplete_averager
from localsgd.torch.options.optimizer_state import companions, is_schedule_free
from localsgd.torch.options.several_optimizers import as_one
from localsgd.torch.selecting import params_in
from localsgd.torch.synchronizer import NOTES, TensorSynchronizer


class PostLocalSGDOptimizer(training.PostLocalSGDOptimizer, Optimizer):
    """Steps an optimizer, then lets an averager count the step and average when due.

    >>> import torch
    >>> from localsgd.torch import PeriodicModelAverager, PostLocalSGDOptimizer
    >>> w = torch.nn.Parameter(torch.zeros(2))
    >>> optimizer = PostLocalSGDOptimizer(torch.optim.SGD([w], lr=0.25), PeriodicModelAverager(4))
    >>> for _ in range(3):
    ...     optimizer.zero_grad()
    ...     (w - 8).square().sum().backward()
    ...     optimizer.step()
    >>> w.tolist(), optimizer.state_dict()["step"]
    ([7.0, 7.0], 3)

    Attributes:
        optim: the inner optimizer.
        averager: the averager, which also counts the steps.
        gradients: the stage that averages gradients; None if there is none.
        survival: repeats rounds if workers are lost; None: their errors are raised.
    """

    # type: torch's optimizers have tensors instead of arenas
    optim: Shared[Optimizer] = Shared()  # type: ignore[assignment]
    gradients: Shared[GradientStage | None] = Shared()  # type: ignore[assignment]
    _sync: TensorSynchronizer
    # Whether the inner optimizer has had state, which shows if it has master weights.
    _state_checked = False
    # Whether it notices all large writes to the weights, as ``AutoSGD`` does.
    _has_safeguards = False

    def __init__(
        self,
        optim: Optimizer | Sequence[Optimizer],
        averager: Averager | ModelAverager,
        *,
        model: Module | None = None,
        gradients: GradientStage | None = None,
        state: State = "local",
        buffers: ModuleBuffers | None = None,
        rate: Rate | None = None,
    ) -> None:
        """Collective with ``model``, ``state`` or ``buffers``.

        If the workers' parameters differ at step 0, all get those of rank 0. Workers that resume
        at a later step keep theirs.

        Args:
            optim: the torch optimizer that takes the local steps, or a list of them.
            averager: an averager of ``localsgd.torch``, of ``localsgd`` or of torch, or any object
                with ``step`` and ``average_parameters(params)``.
            model: the whole model, with or without DDP; rounds then average its buffers, too.
                Otherwise only ``flush`` does: those of the model in DDP, or else the statistics of
                normalizations whose parameters the optimizer has.
            gradients: the ``GradientStage`` of the model, if there is one.
            state: what rounds do with the inner optimizer's state: "local", "mean", "reset", or
                schedules for some keys, as in ``localsgd.PostLocalSGDOptimizer``.
            buffers: ``adopt(model).buffers``, to average these instead of those of ``model``.
            rate: sets the learning rate of every step instead of a scheduler; see ``localsgd.lr``.

        Raises:
            TypeError: for an averager without these methods; for sharded parameters, or an
                optimizer that shards, is DeepSpeed's, or has master weights; or for ``model``,
                ``state`` or ``buffers`` with an averager not from localsgd.
            ValueError: if the optimizer does not support the policy, or does not have the key.
            MismatchError: on every rank, if options differ or those of another rank are invalid.
        """
        inner = as_one(optim)
        check_optimizer(inner)
        if isinstance(averager, ModelAverager):
            averager = CoreAverager(averager)
        if not isinstance(averager, Averager):
            raise TypeError(
                f"averager must have step and average_parameters(params), got {averager!r}"
            )
        # The constructor of ``Optimizer`` needs parameters; this only makes its tables of hooks.
        self.__setstate__({"optim": inner, "averager": averager})
        self.gradients, self.rate = gradients, rate
        if rate is not None:
            if not isinstance(rate, Rate):
                raise TypeError(f"rate must be one of localsgd.lr, as cosine(900), got {rate!r}")
            begin_rate(inner.param_groups)
        if self._sync.core is not None:
            check_workers(params_in(inner.param_groups).values(), self._sync.core.comm)
        if model is not None:
            check_model(model, params_in(inner.param_groups).values())
            model = model.module if isinstance(model, DistributedDataParallel) else model
            adopted = adopt_with(model, self._sync.core_for("model").comm, "keep")
            buffers = adopted.buffers if buffers is None else buffers
        self._sync.start.watch(model, is_equal=False)
        self._sync.watches_loads = not self._has_safeguards
        self._sync.attach()
        if state != "local" or buffers is not None or is_schedule_free(inner):
            core = self._sync.core_for("state and buffers")
            *others, last = optimizers_in(inner)
            along = [entry for each in others for entry in companions(each, core, state, None)]
            self.along = along + companions(last, core, state, buffers)
            core.rule.check_companions(self.along)
        if self._sync.core is not None and self._sync.core.rule.has_joined:
            # A worker that joins gets the state and the step of the others before its first step.
            self._sync.begin()
        self._sync.watch_inner_steps()

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The inner optimizer's groups, the same list."""
        return self.optim.param_groups

    @param_groups.setter
    def param_groups(self, groups: list[dict[str, Any]]) -> None:
        self.optim.param_groups = groups

    # type: attributes of ``Optimizer`` that are read from the inner one here
    @property
    def state(self) -> Any:  # type: ignore[override]
        """The inner optimizer's state, the same object."""
        return self.optim.state

    @property
    def defaults(self) -> dict[str, Any]:  # type: ignore[override]
        """The inner optimizer's defaults, the same object; empty if it has none."""
        return getattr(self.optim, "defaults", {})

    def step(self, closure: Callable[[], Any] | None = None, *, micro_batches: int = 1) -> Any:
        """Takes a local step, then averages if a round is due.

        Collective if a round is due. If a ``GradScaler`` found infinite gradients on this rank, the
        local step is skipped, but counted.

        Args:
            closure: computes the loss and the gradients; the optimizer may call it several times.
            micro_batches: how many gradients were added up; the step uses their mean.

        Returns:
            The result of the inner optimizer's step, which is the closure's loss.

        Raises:
            MismatchError, RankFailure: from the round. The local step was taken, but the averager
                has not counted it.
            RuntimeError: while a CUDA graph is being captured.
        """
        return self._step(closure, micro_batches, torch.compiler.is_compiling())

    # Hooks are called below. torch would wrap the step for this, which costs 10 µs per step, and
    # would call global hooks twice, since the inner optimizer calls them, too.
    step.hooked = True  # type: ignore[attr-defined]

    # A compiled step would trace what the workers tell each other. type: torch does not type it
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _step(self, closure: Callable[[], Any] | None, micro_batches: int, is_traced: bool) -> Any:
        sync = self._sync
        optim = sync.optim
        sync.check_open()
        if is_traced:
            sync.say_once(
                "torch.compile(optimizer.step) leaves the step as it is, since it communicates: "
                "pass fused=True to the optimizer, or compile its own step before you wrap it"
            )
        check_not_captured(optim)
        arguments: tuple[Any, ...] = (self,) if closure is None else (self, closure)
        named: dict[str, Any] = {}
        for hook in self._optimizer_step_pre_hooks.values():
            changed = hook(self, arguments, named)
            if changed is not None:
                arguments, named = changed
                closure = named.get("closure", arguments[1] if len(arguments) > 1 else None)
        if sync.gradients is not None and closure is None:
            sync.gradients.check_step()
        counts = not makes_state(optim.param_groups)
        if counts and sync.rate is not None:
            sync.set_rate()

        step: Callable[[], Any] = sync.step_inner
        if closure is None:
            self._call_closure_and_begin(None, micro_batches, counts)
        else:
            if counts and sync.core is not None and not sync.core.rule.begun:
                # Optimizers such as SAM move the parameters before they call the closure.
                sync.begin()
            step = partial(
                sync.step_inner,
                partial(self._call_closure_and_begin, closure, micro_batches, counts),
            )
        # A ``GradScaler`` sets these attributes while it calls this method.
        own = self.__dict__
        loss = local_step(optim, sync.core, step, own.get("found_inf"), own.get("grad_scale"))
        if not self._state_checked and getattr(optim, "state", None):
            check_no_masters(optim)
            self._state_checked = True

        if counts:
            sync.announce_checked(skips=False)
            sync.count_step()
        for post_hook in self._optimizer_step_post_hooks.values():
            post_hook(self, arguments, named)
        return loss

    def _call_closure_and_begin(
        self, closure: Callable[[], Any] | None, micro_batches: int, counts: bool
    ) -> Any:
        """Calls the closure, and follows it: it may initialize, freeze or unfreeze parameters."""
        sync = self._sync
        loss = None if closure is None else closure()
        if counts:
            if (stage := sync.gradients) is not None:
                stage.is_scaled = stage.is_scaled or "found_inf" in vars(self)
                stage.note_late_samples()
            loss = self._with_gradients(loss)
            sync.begin()
        if micro_batches != 1:
            _divide_gradients(sync.optim, micro_batches)
        return loss

    def _with_gradients(self, loss: Any) -> Any:
        """Called when the gradients of a step are there; returns the loss for the optimizer."""
        return loss

    def skip_step(self) -> None:
        """Call it instead of ``step`` if this rank skips a step, so that all ranks count the same.

        Collective if a round is due, or if gradients are averaged. In that case this rank takes the
        same step as the others, with the mean of their gradients, so that replicas stay equal.
        Samples recorded for the step are discarded. Steps that a ``GradScaler`` skips are counted
        already.
        """
        self._sync.check_open()
        self.optim.zero_grad()
        takes_step = self.gradients is not None and self.gradients.average(skip=True)
        self._sync.begin()
        self._sync.set_rate()
        if takes_step:
            self._sync.step_inner()
        if self._sync.core is not None:
            self._sync.core.counting.take_back()
        self._sync.announce_checked(skips=True)
        self._sync.count_step()

    def no_sync(self) -> AbstractContextManager[None]:
        """Accumulates gradients without averaging them in the warm-up, like DDP's ``no_sync``."""
        return nullcontext() if self.gradients is None else self.gradients.no_sync()

    def add_param_group(self, param_group: Any) -> None:
        """Adds parameters to train and average; call it on all workers after the same step."""
        self.optim.add_param_group(param_group)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Removes the gradients, or sets them to zero."""
        # apex's and DeepSpeed's optimizers take no argument.
        optim = self._sync.optim
        kind: Any = type(optim)
        if _takes_set_to_none(kind):
            optim.zero_grad(set_to_none=set_to_none)
        else:
            optim.zero_grad()

    def train(self) -> None:
        """Call it before training with a schedule-free optimizer; others ignore it."""
        getattr(self.optim, "train", lambda: None)()

    def eval(self) -> None:
        """Call it before evaluating or saving with a schedule-free optimizer; others ignore it."""
        getattr(self.optim, "eval", lambda: None)()

    def state_dict(self) -> dict[str, Any]:
        """The inner optimizer's state dict, with the entries ``"step"`` and ``"averager"``.

        ``"averager"`` is missing if the averager has no ``state_dict``.
        """
        for hook in self._optimizer_state_dict_pre_hooks.values():
            hook(self)
        complete = not self._has_outer_state()
        state = with_mark(super().state_dict(), self.averager.step, complete=complete)
        if isinstance(self.averager, CoreAverager):
            state["averager"].update(self._sync.notes())
        for post_hook in self._optimizer_state_dict_post_hooks.values():
            changed = post_hook(self, state)
            state = state if changed is None else changed
        return state

    def _has_outer_state(self) -> bool:
        return isinstance(self.averager, CoreAverager) and not self.averager.takes_the_mean

    def resized_state(self, saved: SavedStates) -> dict[str, Any]:
        """This rank's state, from one saved with another number or layout of ranks. Collective."""
        state = super().resized_state(without_incomplete_averager(saved))
        if "averager" in state and isinstance(self.averager, CoreAverager):
            own = saved.own["averager"]
            notes = {key: own[key] for key in NOTES if key in own}
            state["averager"] = {**state["averager"], **notes}
        return state

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a ``state_dict`` of this class or of a plain optimizer; not collective.

        Warns:
            UserWarning: if it has no step, which is then set to 0, or if the averager had another
                schedule.

        Raises:
            Exception: any error of the inner optimizer, or TypeError or ValueError if the step or
                the averager's state does not fit; nothing has changed.
        """
        state = dict(state_dict)
        for hook in self._optimizer_load_state_dict_pre_hooks.values():
            changed = hook(self, state)
            state = state if changed is None else changed
        # Each rank by itself, as torch's optimizers; rounds find ranks that loaded other steps.
        parts: Any = {"": self.optim}
        load_together(NON_MEMBER, without_mark(state), self.averager, parts, lambda work: work())
        has_notes = isinstance(self.averager, CoreAverager)
        self._sync.after_loading(state.get("averager", {}) if has_notes else {})
        for post_hook in self._optimizer_load_state_dict_post_hooks.values():
            post_hook(self)

    def __getstate__(self) -> dict[str, Any]:
        """Everything but hooks, as in torch."""
        if self.gradients is not None or any(isinstance(it, ModuleBuffers) for it in self.along):
            raise TypeError(
                "an optimizer with gradients or buffers cannot be copied or pickled: make a new "
                "one and load the state_dict()"
            )
        state = {
            "optim": self.optim,
            "averager": self.averager,
            "rate": self.rate,
            "_along": self.along,
        }
        return {**state, "arrangement": getattr(self.averager, "arrangement", None)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        arrangement = state.pop("arrangement", None)
        self._sync = TensorSynchronizer(state.pop("optim"), state.pop("averager"))
        self.rate, self.along = state.pop("rate", None), state.pop("_along", ())
        super().__setstate__(state)
        if isinstance(self.averager, CoreAverager):
            self.averager.attach(self.optim, arrangement)
        self._sync.start.accept_parameters()

    def __repr__(self) -> str:
        return repr(self.optim)

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Makes a ``GradScaler`` call ``step`` even if it found infinities."""
        return True


@cache
def _takes_set_to_none(kind: type[Optimizer]) -> bool:
    return not hasattr(kind, "zero_grad") or len(signature(kind.zero_grad).parameters) > 1


def _divide_gradients(optim: Optimizer, count: int) -> None:
    checked_count("micro_batches", count, at_least=1)
    for param in set(params_in(optim.param_groups).values()):
        if param.grad is not None:
            param.grad.div_(count)
