"""``PostLocalSGDOptimizer`` for torch optimizers.

For torch and its libraries it is an ``Optimizer`` with hooks and closures, which can be copied and
pickled. Everything else is as in ``localsgd``, but that gradients are averaged in backward passes.

Source: torch.distributed.optim.PostLocalSGDOptimizer and torch.amp.GradScaler.step (PyTorch 2.13).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from inspect import signature
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.optim import Optimizer

from localsgd import training
from localsgd.averagers import ModelAverager
from localsgd.checks import checked_count, later_uses
from localsgd.comm import NON_MEMBER, Workers
from localsgd.gradients import warmup_of
from localsgd.lr import Rate, begin_rate
from localsgd.torch.arrays import ModuleBuffers, check_no_masters, check_optimizer, check_workers
from localsgd.torch.averagers import CoreAverager, params_in
from localsgd.torch.device import host_access
from localsgd.torch.gradients import GradientStage
from localsgd.torch.training.checkpointing import makes_state, with_mark, without_mark
from localsgd.torch.training.replicas import warn_of_gradients
from localsgd.torch.training.state import companions, is_schedule_free, reset_state
from localsgd.training import Averager, State

T = TypeVar("T")


class PostLocalSGDOptimizer(training.PostLocalSGDOptimizer, Optimizer):
    """Steps an optimizer, then lets an averager count the step and average when due.

    Attributes:
        optim: the inner optimizer.
        averager: the averager, which also counts the steps.
        gradients: the stage that averages gradients; None if there is none.
        survival: repeats rounds if workers are lost; None: their errors are raised.
    """

    # type: torch's optimizers have tensors instead of arenas
    optim: Optimizer  # type: ignore[assignment]
    gradients: GradientStage | None = None  # type: ignore[assignment]
    # The last step that was announced within ``uneven()`` before its gradients were averaged.
    _announced: int = 0
    # Whether the inner optimizer has had state, which shows if it has master weights.
    _state_checked = False

    def __init__(
        self,
        optim: Optimizer,
        averager: Averager | ModelAverager,
        *,
        gradients: GradientStage | None = None,
        state: State = "local",
        buffers: ModuleBuffers | None = None,
        rate: Rate | None = None,
    ) -> None:
        """Collective with ``state`` or ``buffers``.

        Args:
            optim: the torch optimizer that takes the local steps.
            averager: an averager of ``localsgd.torch``, of ``localsgd`` or of torch, or any object
                with ``step`` and ``average_parameters(params)``.
            gradients: the ``GradientStage`` of the model, if there is one.
            state: what rounds do with the inner optimizer's state: "local", "mean", "reset", or
                schedules for some keys, as in ``localsgd.PostLocalSGDOptimizer``.
            buffers: ``adopt(model).buffers``, to average the model's buffers, too.
            rate: sets the learning rate of every step instead of a scheduler; see ``localsgd.lr``.

        Raises:
            TypeError: for an averager without these methods; for sharded parameters, or an
                optimizer that shards, is DeepSpeed's, or has master weights or state of fewer than
                32 bits; or for ``state`` or ``buffers`` with an averager not from localsgd.
            ValueError: if the optimizer does not support the policy, or does not have the key.
            MismatchError: on every rank, if options differ or those of another rank are invalid.
        """
        check_optimizer(optim)
        if isinstance(averager, ModelAverager):
            averager = CoreAverager(averager)
        if not isinstance(averager, Averager):
            raise TypeError(
                f"averager must have step and average_parameters(params), got {averager!r}"
            )
        # The constructor of ``Optimizer`` needs parameters; this only makes its tables of hooks.
        self.__setstate__({"optim": optim, "averager": averager})
        self.gradients, self.rate = gradients, rate
        if rate is not None:
            if not isinstance(rate, Rate):
                raise TypeError(f"rate must be one of localsgd.lr, as cosine(900), got {rate!r}")
            begin_rate(optim.param_groups)
        if self._core is not None:
            check_workers(params_in(optim.param_groups).values(), self._core.comm)
        if state != "local" or buffers is not None or is_schedule_free(optim):
            core = self._core_for("state and buffers")
            self._along = companions(optim, core, state, buffers)
            core.check_companions(self._along)
        if self._core is not None and self._core.comes:
            # A worker that joins gets the state and the step of the others before its first step.
            self._begin()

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

    # A compiled step would trace what the workers tell each other. type: torch does not type it
    @torch.compiler.disable  # type: ignore[untyped-decorator]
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
        _check_not_captured(self.optim)
        arguments: tuple[Any, ...] = (self,) if closure is None else (self, closure)
        named: dict[str, Any] = {}
        for hook in self._optimizer_step_pre_hooks.values():
            changed = hook(self, arguments, named)
            if changed is not None:
                arguments, named = changed
                closure = named.get("closure", arguments[1] if len(arguments) > 1 else None)
        if self.gradients is not None and closure is None:
            self.gradients.check_step()
        counts = not makes_state(self.param_groups)

        def prepared() -> Any:
            """Follows the closure, which may initialize, freeze or unfreeze parameters."""
            loss = None if closure is None else closure()
            if counts:
                self._begin()
            if micro_batches != 1:
                self._divide_gradients(micro_batches)
            return loss

        if counts:
            self._set_rate()
        if closure is None:
            prepared()
        elif counts and self._core is not None and not self._core.begun:
            # Optimizers such as SAM move the parameters before they call the closure.
            self._begin()
        loss = self._local_step(() if closure is None else (prepared,))
        if not self._state_checked and getattr(self.optim, "state", None):
            check_no_masters(self.optim)
            self._state_checked = True
        if counts:
            self._count()
        for post_hook in self._optimizer_step_post_hooks.values():
            post_hook(self, arguments, named)
        return loss

    # Hooks are called above. torch would wrap the step for this, which costs 10 µs per step, and
    # would call global hooks twice, since the inner optimizer calls them, too.
    step.hooked = True

    def skip_step(self) -> None:
        """Call it instead of ``step`` if this rank skips a step, so that all ranks count the same.

        Collective if a round is due, or if gradients are averaged. In that case this rank takes the
        same step as the others, with the mean of their gradients, so that replicas stay equal.
        Samples recorded for the step are discarded. Steps that a ``GradScaler`` skips are counted
        already.
        """
        self.optim.zero_grad()
        takes_step = self.gradients is not None and self.gradients.average(skip=True)
        self._begin()
        self._set_rate()
        if takes_step:
            self.optim.step()
        if self._core is not None:
            self._core.take_back_samples()
        self._count()

    @contextmanager
    def uneven(self) -> Iterator[None]:
        """Lets workers take different numbers of steps; at the end all have equal parameters.

            with optimizer.uneven():
                for batch in batches:      # the number may differ between workers, or be 0
                    …
                    optimizer.step()

        Collective. Conditions and errors are as in ``localsgd.PostLocalSGDOptimizer``. Does not
        work with DDP.
        """
        stage, self._announced = self.gradients, 0
        with super().uneven():
            if stage is not None:
                stage.on_begin = self._announce_gradients
            try:
                yield
            finally:
                if stage is not None:
                    stage.on_begin = None

    def add_param_group(self, param_group: Any) -> None:
        """Adds parameters to train and average; call it on all workers after the same step."""
        self.optim.add_param_group(param_group)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Removes the gradients, or sets them to zero."""
        self.optim.zero_grad(set_to_none=set_to_none)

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
        plain = not isinstance(self.averager, CoreAverager) or self.averager.takes_the_mean
        state = with_mark(super().state_dict(), self.averager.step, complete=plain)
        for post_hook in self._optimizer_state_dict_post_hooks.values():
            changed = post_hook(self, state)
            state = state if changed is None else changed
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
        self._load(without_mark(state), NON_MEMBER)
        for post_hook in self._optimizer_load_state_dict_post_hooks.values():
            post_hook(self)

    def __getstate__(self) -> dict[str, Any]:
        """Everything but hooks, as in torch."""
        if self.gradients is not None or any(isinstance(it, ModuleBuffers) for it in self._along):
            raise TypeError(
                "an optimizer with gradients or buffers cannot be copied or pickled: make a new "
                "one and load the state_dict()"
            )
        state = {name: getattr(self, name) for name in ("optim", "averager", "rate", "_along")}
        return {**state, "arrangement": getattr(self.averager, "arrangement", None)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        arrangement = state.pop("arrangement", None)
        super().__setstate__(state)
        if isinstance(self.averager, CoreAverager):
            self.averager.attach(self.optim, arrangement)

    def __repr__(self) -> str:
        return repr(self.optim)

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Makes a ``GradScaler`` call ``step`` even if it found infinities."""
        return True

    @property
    def _core(self) -> ModelAverager | None:
        return self.averager.averager if isinstance(self.averager, CoreAverager) else None

    @property
    def _params(self) -> Any:
        return self.param_groups

    def _begin(self) -> None:
        averager, groups, core = self.averager, self.param_groups, self._core
        if core is None or averager.has_begun_with(groups):
            return
        if core.keeps_arrays and any(later_uses(core, self, True)):
            raise ValueError(
                f"each optimizer must have its own averager, got one for two of them: {core!r}"
            )
        averager.attach(self.optim)

        def begin() -> None:
            if core.comm is not NON_MEMBER:
                warmup = warmup_of(core)
                is_alone = self.gradients is None and core.step < warmup
                warn_of_gradients(groups, core.comm, warmup=warmup if is_alone else 0)
            averager.begin(groups)

        self._held(begin)

    def _held(self, work: Callable[[], T], *, due: bool = True) -> T:
        if self.survival is None or not due:
            return work()
        # The copy that undoes a round is also the one that the round works on.
        with host_access():
            return self.survival.hold(work)

    def _divide_gradients(self, count: int) -> None:
        checked_count("micro_batches", count, at_least=1)
        for param in set(params_in(self.param_groups).values()):
            if param.grad is not None:
                param.grad.div_(count)

    def _local_step(self, closure: tuple[Callable[[], Any], ...]) -> Any:
        """Takes a local step, unless a ``GradScaler`` has found infinite gradients.

        While a scaler calls ``step``, this object has two more attributes: ``found_inf``, which is
        0 if there are no gradients, and ``grad_scale``, which is None if they have been unscaled.
        """
        found_inf = vars(self).get("found_inf")
        if found_inf is None:
            return self.optim.step(*closure)
        grad_scale = vars(self).get("grad_scale")
        if isinstance(found_inf, Tensor) and self._skips_on_device(found_inf):
            if self._core is not None:
                self._core.take_back_samples_if(found_inf > 0)
        elif found_inf:
            if self._core is not None:
                self._core.take_back_samples()
            return None
        if not isinstance(found_inf, Tensor):
            return self.optim.step(*closure)
        if _unscales(self.optim):
            vars(self.optim).update(found_inf=found_inf, grad_scale=grad_scale)
            try:
                return self.optim.step(*closure)
            finally:
                del self.optim.found_inf, self.optim.grad_scale  # type: ignore[attr-defined]
        if grad_scale is not None:
            # Another scaler with this scale unscales the gradients in torch's way. It gets its
            # device from the first call of scale().
            scaler = torch.amp.GradScaler(grad_scale.device.type)
            scaler.scale(found_inf)
            scaler.update(grad_scale)
            scaler.unscale_(self.optim)
        return self.optim.step(*closure)

    def _skips_on_device(self, found_inf: Tensor) -> bool:
        """Whether a fused optimizer can skip the step, so that the host need not wait to know."""
        if found_inf.is_cpu or not _unscales(self.optim):
            return False
        # If SGD skips its first step, its momentum starts with memory that was never written.
        if not self.optim.state and any(group.get("momentum") for group in self.param_groups):
            return False
        # The ranks of an asynchronous worker exchange their samples in every step.
        core = self._core
        return core is None or core.meets or not isinstance(core.comm, Workers)

    def _announce_gradients(self) -> None:
        """Within ``uneven()``, announces a step before its gradients are averaged."""
        step = self.averager.step + 1
        if self._announced == step:
            raise ValueError(
                "inside uneven(), gradients must be averaged only once per step: use no_sync() for "
                "all backward passes of a step except the last"
            )
        self._announced = step
        self._tell("step", by_gradient=True)

    def _count(self) -> None:
        if self._announced != self.averager.step + 1:
            self._tell("step")
        super()._count()

    def _take_step_of_others(self) -> None:
        self.optim.zero_grad()
        if self.gradients is not None and self.gradients.average(skip=True):
            self.optim.step()

    def _reset_state(self) -> None:
        reset_state(self.optim)


def _check_not_captured(optim: Optimizer) -> None:
    first = next((param for group in optim.param_groups for param in group["params"]), None)
    if first is None or first.is_cpu or first.is_meta:
        return
    if getattr(torch.get_device_module(first.device), "is_current_stream_capturing", bool)():
        raise RuntimeError(
            "step() must not be captured in a graph, whose replays would neither count steps nor "
            "average: capture the forward and backward pass, and call step() after each replay"
        )


def _unscales(optim: Optimizer) -> bool:
    """Whether its step reads ``grad_scale`` and ``found_inf``; older ones want the scaler."""
    supports = getattr(optim, "_step_supports_amp_scaling", False)
    return supports and "grad_scaler" not in signature(optim.step).parameters
