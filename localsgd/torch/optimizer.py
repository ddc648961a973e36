"""``PostLocalSGDOptimizer`` for torch optimizers.

For torch and its libraries it is an ``Optimizer`` with hooks and closures, which can be copied and
pickled. Everything else is as in ``localsgd``, but that gradients are averaged in backward passes.

Source: torch.distributed.optim.PostLocalSGDOptimizer (PyTorch 2.13).
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial
from inspect import signature
from typing import TYPE_CHECKING, Any
from weakref import ref

from torch.nn import Module
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from localsgd.arrays.resizing import SavedStates
from localsgd.checks import caller_level
from localsgd.comm import NON_MEMBER
from localsgd.core import optimizer as training
from localsgd.core.averager import ModelAverager
from localsgd.core.optimizer_wiring import Rate, State
from localsgd.core.protocols import Averager, load_together
from localsgd.torch import optimizer_wiring as wiring
from localsgd.torch.adapter import adapter_of
from localsgd.torch.optimizer_wiring import ModuleBuffers, Tracking

if TYPE_CHECKING:
    from localsgd.torch.optimizer_wiring import GradientStage

# A stage calls the hooks. torch would wrap the step for this, which costs 10 µs per step, and would
# call global hooks twice, since the inner optimizer calls them, too.
vars(training.PostLocalSGDOptimizer.step)["hooked"] = True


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

    If a ``GradScaler`` found infinite gradients on this rank, ``step`` skips the local step, but
    counts it. It raises ``RuntimeError`` while a CUDA graph is being captured. Call ``skip_step``
    for any other step that this rank skips, so that all ranks count the same.

    Attributes:
        optim: the inner optimizer.
        averager: the averager, which also counts the steps.
        gradients: the stage that averages gradients; None if there is none.
        survival: repeats rounds if workers are lost; None: their errors are raised.
    """

    # type: torch's optimizers have tensors instead of arenas
    optim: Optimizer  # type: ignore[assignment]
    gradients: GradientStage | None  # type: ignore[assignment]
    _tracking: Tracking
    _warned: set[str]
    _reference: ref[Optimizer]
    # As in torch, whose schedulers and scalers keep their own attributes on each optimizer.
    _forwards_attributes = False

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
        inner = wiring.checked_optimizer(optim)
        # The constructor of ``Optimizer`` needs parameters; this only makes its tables of hooks.
        self.__setstate__({"optim": inner, "averager": averager, "rate": rate})
        wiring.attach_options(self, model, state, buffers)
        self.gradients = gradients

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if name == "gradients" and value is not None:
            wiring.connect_stage(self, value)

    def _params_for_averager(self) -> tuple[Callable[[], Any], object]:
        return partial(getattr, self.optim, "param_groups"), None

    def _has_begun(self) -> bool:
        return adapter_of(self.averager).placement.begun

    def _reset_state(self) -> None:
        wiring.reset_states(self.optim)

    def _warn_once(self, warning: str) -> None:
        if warning not in self._warned:
            self._warned.add(warning)
            warnings.warn(warning, stacklevel=caller_level())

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

    def register_step_pre_hook(self, hook: Any) -> RemovableHandle:
        """As in torch; the hook is called before the local step."""
        self._stages.attach("step_hooks", partial(wiring.call_step_hooks, self._reference))
        return super().register_step_pre_hook(hook)

    def register_step_post_hook(self, hook: Any) -> RemovableHandle:
        """As in torch; the hook is called after the round, if there is one."""
        self._stages.attach("step_hooks", partial(wiring.call_step_hooks, self._reference))
        return super().register_step_post_hook(hook)

    def uneven(self) -> AbstractContextManager[None]:
        """As in ``localsgd.PostLocalSGDOptimizer``; not with DDP and ``post_localSGD_hook``."""
        return wiring.uneven(self)

    def _close(self) -> None:
        super()._close()
        if self.gradients is not None:
            self.gradients.close()

    def no_sync(self) -> AbstractContextManager[None]:
        """Accumulates gradients without averaging them in the warm-up, like DDP's ``no_sync``."""
        return nullcontext() if self.gradients is None else self.gradients.no_sync()

    def add_param_group(self, param_group: Any) -> None:
        """Adds parameters to train and average; call it on all workers after the same step."""
        self.optim.add_param_group(param_group)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Removes the gradients, or sets them to zero."""
        # apex's and DeepSpeed's optimizers take no argument.
        optim = self.optim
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

        ``torch.distributed.checkpoint`` and its ``get_state_dict`` save each rank's part of the
        outer momentum. If other ranks or another outer optimizer load it, it starts from zero, with
        a warning. With ``full_state_dict`` or ``flatten_optimizer_state_dict``, only the step is
        kept. As in torch, ``dcp.load`` into an optimizer that has not stepped drops Adam's moments.
        """
        for hook in self._optimizer_state_dict_pre_hooks.values():
            hook(self)
        state = super().state_dict()
        if wiring.is_checkpointing():
            complete = not self._has_outer_state()
            state = wiring.with_mark(state, self.averager.step, complete=complete)
        if self._core is not None:
            state["averager"].update(self._tracking.notes())
        for post_hook in self._optimizer_state_dict_post_hooks.values():
            changed = post_hook(self, state)
            state = state if changed is None else changed
        return state

    def _has_outer_state(self) -> bool:
        return self._core is not None and not adapter_of(self._core).takes_the_mean

    def resized_state(self, saved: SavedStates) -> dict[str, Any]:
        """This rank's state, from one saved with another number or layout of ranks. Collective."""
        state = super().resized_state(wiring.without_incomplete_averager(saved))
        if "averager" in state and self._core is not None:
            own = saved.own["averager"]
            notes = {key: own[key] for key in wiring.NOTES if key in own}
            state["averager"] = {**state["averager"], **notes}
        return state

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a ``state_dict`` of this class or of a plain optimizer; not collective.

        Warns:
            UserWarning: if it has no step, which is then set to 0, or if the averager had another
                schedule.

        Raises:
            Exception: any error of the inner optimizer, or TypeError or ValueError if the step or
                the averager's state does not fit, or ``rate`` has no step; nothing has changed.
        """
        state = dict(state_dict)
        for hook in self._optimizer_load_state_dict_pre_hooks.values():
            changed = hook(self, state)
            state = state if changed is None else changed
        # Each rank by itself, as torch's optimizers; rounds find ranks that loaded other steps.
        parts: Any = {"": self.optim}
        unmarked = wiring.without_mark(state)
        load_together(NON_MEMBER, unmarked, self.averager, parts, has_rate=self.rate is not None)
        has_notes = self._core is not None
        self._tracking.after_loading(unmarked.get("averager", {}) if has_notes else {})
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
        arrangement = None if self._core is None else adapter_of(self._core).arrangement
        return {**state, "arrangement": arrangement}

    def __setstate__(self, state: dict[str, Any]) -> None:
        arrangement = state.pop("arrangement", None)
        self._set_up(state.pop("optim"), state.pop("averager"), wiring.UntracedStages)
        self.rate = state.pop("rate", None)
        self.along = state.pop("_along", ())
        self._warned = set()
        self._reference = ref(self)
        Optimizer.__setstate__(self, state)
        if self._core is not None:
            adapter_of(self._core).attach(self.optim, arrangement)
        wiring.attach_stages(self)

    def __repr__(self) -> str:
        return repr(self.optim)

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Makes a ``GradScaler`` call ``step`` even if it found infinities; it asks first."""
        if "scaler" not in self._stages.attached:
            self._stages.attach("scaler", wiring.follow_scaler)
        return True


@cache
def _takes_set_to_none(kind: type[Optimizer]) -> bool:
    return not hasattr(kind, "zero_grad") or len(signature(kind.zero_grad).parameters) > 1
