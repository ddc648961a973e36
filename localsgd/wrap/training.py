"""``Training``: one ``AutoSGD`` for wrappers and optimizers that have parameters in common."""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, cast
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from localsgd.comm import MismatchError, RankFailure
from localsgd.comm.errors import name_ranks
from localsgd.frameworks.trainings import Trainings
from localsgd.store import weakly
from localsgd.torch import AutoSGD, GradientStage, average_parameters
from localsgd.torch.comm import communicator
from localsgd.torch.device import is_capturing
from localsgd.wrap import ddp, ranks
from localsgd.wrap.buffers import local_buffers
from localsgd.wrap.messages import say_once
from localsgd.wrap.optimizers import Optimizers, Step, params_of
from localsgd.wrap.report import OWN_DECISIONS, Report

# An optimizer that has taken one of this many last steps takes turns with the others.
_TURN_STEPS = 32


class _AutoSGD(AutoSGD):
    def step_uncounted(self) -> Any:
        """Only the inner optimizer's step, with the numbers of the current setting."""
        return self._sync.step_inner()

    def abandon(self) -> None:
        """Ends the training without a flush; not collective."""
        self._sync.close()


class Training:
    """Follows the program's passes and steps; its wrappers keep it alive.

    Attributes:
        params: the parameters that DDP would average.
        wrappers, optimizers: those of the program.
        is_step_due: whether a wrapper was used since the last counted step. Under DDP a step does
            not communicate, so others may be those of a single rank.
    """

    def __init__(
        self,
        wrappers: Mapping[DistributedDataParallel, Mapping[str, nn.Parameter]],
        optimizers: Sequence[Optimizer],
        options: Mapping[str, Any],
        report: Report,
    ) -> None:
        """Collective. ``wrappers`` come with their parameters; ``options`` are ``AutoSGD``'s."""
        self.wrappers, self.optimizers = WeakSet(wrappers), tuple(optimizers)
        self.is_step_due = self._is_joined = False
        # Frozen parameters and buffers are equal already, or meant to differ.
        self._model = _module_with(wrappers.values())
        self.params: set[Tensor] = {*self._model.parameters()}
        self._inner, self._report = Optimizers(optimizers, self.params), report
        # For each optimizer, the number of the last counted step that it has taken part in.
        self._last_steps: dict[Optimizer, int] = {}
        comm = communicator(next(iter(wrappers)).process_group)
        self._modules = nn.ModuleList(wrapper.module for wrapper in wrappers)
        copied = [buffer for wrapper in wrappers for buffer in ddp.copied_buffers(wrapper)]
        buffers = local_buffers(self._modules, copied, comm)
        averaging = partial(_AutoSGD, model=self._model, comm=comm, buffers=buffers, **options)
        self._trainings = Trainings(averaging, comm)
        with _unfrozen(self.params):
            self._auto = cast(_AutoSGD, self._trainings.wrap(cast(Optimizer, self._inner)))
            self._reducers = WeakSet(
                ddp.replace_reducer(wrapper, params.values(), self)
                for wrapper, params in wrappers.items()
            )
        # Its remedies are for ``attach``.
        self._trainings.waits.stop()
        self._has_buffers = bool(copied)
        if buffers is not None:
            buffers.is_synchronous = weakly(self.is_synchronous)
        self._figures = report.add(comm, sum(param.nbytes for param in self.params))
        self._has_sync_norm = any(
            isinstance(it, nn.SyncBatchNorm) for it in self._modules.modules()
        )

    def is_synchronous(self) -> bool:
        """Whether all workers average the gradients of the next step."""
        return self._trainings.is_synchronous

    @property
    def copies_buffers(self) -> bool:
        """Whether DDP's forward pass may copy the buffers of rank 0."""
        return self.is_synchronous() and not self._is_joined

    @property
    def _stage(self) -> GradientStage:
        assert self._auto.gradients is not None
        return self._auto.gradients

    @contextmanager
    def backward(self) -> Iterator[None]:
        """A block for a backward pass, whose gradients are averaged if DDP would do that."""
        reducers, stage = [*self._reducers], self._stage
        for reducer in reducers:
            reducer.last_gradient_s = None
        is_expected = any(reducer.expects_pass for reducer in reducers)
        with self._trainings.backward() if is_expected else self._trainings.no_sync():
            yield
        # A loss that caches its gradients runs its forward passes during the backward pass.
        ends_s = {it: it.last_gradient_s for it in reducers if it.expects_pass}
        reached = {reducer: end_s for reducer, end_s in ends_s.items() if end_s is not None}
        if not reached or (
            stage.was_captured and any(is_capturing(it.device) for it in self.params)
        ):
            return
        if stage.group is not None and not stage.is_averaged:
            stage.average()
        for reducer in reached:
            reducer.expects_pass = False
        self.is_step_due = stage.has_passed = True
        waited_s = 0.0 if stage.group is None else time.monotonic() - max(reached.values())
        self._figures.count_pass(waited_s)

    def step(
        self,
        optimizer: Optimizer,
        step: Step | None,
        closure: Callable[[], Any] | None = None,
        *,
        is_scaled: bool = False,
    ) -> Any:
        """Takes a step of one optimizer. Only the first after a pass is counted, and collective.

        Args:
            step: takes it; None if a ``GradScaler`` has skipped it.
            is_scaled: whether a ``GradScaler`` is the caller.
        """
        auto, follows = self._auto, self._last_steps.get(optimizer) != self._auto.steps
        # The replay of a graph shows only in the next step of the same optimizer.
        self.is_step_due |= self._stage.was_captured and not follows
        if not self.is_step_due and closure is None:
            self._last_steps[optimizer] = auto.steps
            with self._inner.taking(step):
                return auto.step_uncounted() if follows and auto.steps else self._inner.step()

        def timed(closure: Callable[[], Any] | None) -> Any:
            assert step is not None
            with self._figures.computing():
                return step(closure)

        if is_scaled:
            # As a scaler tells an optimizer that skips steps itself.
            vars(auto)["found_inf"] = torch.tensor(float(step is None))
        try:
            with self._counting(optimizer), self._inner.taking(timed):
                loss = auto.step(closure)
        finally:
            vars(auto).pop("found_inf", None)
        self.is_step_due, self._last_steps[optimizer] = False, auto.steps
        if self._has_sync_norm and not self.is_synchronous():
            say_once("SyncBatchNorm waits for all workers also in local steps: use BatchNorm")
        return loss

    @property
    def has_unused_gradients(self) -> bool:
        """Whether the gradients of a pass have been neither used for a step nor discarded."""
        return self._stage.has_passed

    def discard(self) -> None:
        """Call it before unused gradients are cleared; that may count as a skipped step."""
        with self._counting(None), warnings.catch_warnings():
            # The program cannot call skip_step(), which this warning recommends.
            warnings.filterwarnings("ignore", "gradients were discarded")
            self._auto.zero_grad()

    @contextmanager
    def _counting(self, optimizer: Optimizer | None) -> Iterator[None]:
        """A block in which a step may be counted, and a round may be held."""
        # Optimizers that take turns freeze each other's parameters, which rounds must not follow.
        oldest = self._auto.steps - _TURN_STEPS
        others = [it for it, n in self._last_steps.items() if it is not optimizer and n > oldest]
        in_turns = self.params & set().union(*map(params_of, others))
        auto, steps = self._auto, self._auto.steps
        try:
            with _unfrozen(in_turns), self._figures.stepping(auto):
                yield
                if auto.steps > steps and not (self._is_joined or self.is_synchronous()):
                    ranks.compare_rates(self.optimizers, auto.comm, auto.steps)
        except MismatchError as error:
            if self.is_synchronous():
                raise
            raise RuntimeError(f"{error}. {OWN_DECISIONS}") from error
        except RankFailure as error:
            if self.is_synchronous():
                raise
            lost = name_ranks(error.ranks) if error.ranks else "another rank"
            raise RuntimeError(
                f"{lost} does not answer: it was killed or cut off, or has left the loop. "
                f"{OWN_DECISIONS}"
            ) from error

    @contextmanager
    def join(self, *, divides_by_all: bool) -> Iterator[None]:
        """Like DDP's ``join()``: lets ranks take different numbers of steps. Collective."""
        auto, params = self._auto, [*self._model.parameters()]
        if self._has_buffers:
            say_once("in join(), buffers are copied only at the end, and not before each step")
        self._is_joined, self._stage.skipped_is_zero = True, divides_by_all
        try:
            with auto.uneven():
                yield
                # As under DDP, a rank without data takes no steps, and gets the model at the end.
                own_steps, self._inner.is_idle = auto.steps, True
                saved = [it.detach().clone() for it in params] if self.is_synchronous() else []
            if own_steps < auto.steps:
                self._inner.zero_grad()
        finally:
            self._is_joined = self._stage.skipped_is_zero = self._inner.is_idle = False
        if self.is_synchronous():
            for param, values in zip(params, saved, strict=False):
                param.data.copy_(values)
            for module in self._modules:
                for wrapper in (it for it in self.wrappers if it.module is module):
                    ddp.copy_last_model(wrapper, is_last=own_steps == auto.steps)

    def end(self) -> None:
        """Leaves the workers' mean to the next training of these parameters. Collective.

        It is no flush, which would mix the last round with weights that the program has loaded.
        """
        is_synchronous = self.is_synchronous()
        self._auto.abandon()
        if not is_synchronous:
            average_parameters(self._model.parameters(), self._auto.comm)
            self._figures.unmerged_steps = 0


def _module_with(groups: Iterable[Mapping[str, nn.Parameter]]) -> nn.Module:
    """A module that has only these parameters, under names that errors can show."""
    module = nn.Module()
    for index, params in enumerate(groups):
        for name, param in params.items():
            path = name.replace(".", "/")
            module.register_parameter(f"{index}/{path}", param)
    return module


@contextmanager
def _unfrozen(params: Iterable[Tensor]) -> Iterator[None]:
    with ExitStack() as stack:
        for param in params:
            if not param.requires_grad:
                stack.callback(param.requires_grad_(True).requires_grad_, False)
        yield
