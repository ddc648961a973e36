"""The ``Synchronizer`` of a torch optimizer, whose gradients are averaged in backward passes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from localsgd.checks import later_uses
from localsgd.comm import NON_MEMBER
from localsgd.engine import ModelAverager
from localsgd.gradients import warmup_of
from localsgd.torch.averagers import CoreAverager
from localsgd.torch.device import host_access
from localsgd.torch.training.replicas import Replicas
from localsgd.torch.training.state import reset_state
from localsgd.training import Synchronizer, optimizers_in

T = TypeVar("T")


class TensorSynchronizer(Synchronizer):
    """Runs the rounds of one training in PyTorch."""

    # type: it has the averager of ``localsgd``
    averager: CoreAverager  # type: ignore[assignment]
    # The last step that was announced within ``uneven()`` before its gradients were averaged.
    announced = 0

    def __init__(self, optim: Any, averager: Any) -> None:
        super().__init__(optim, averager)
        self.replicas = Replicas(optim)

    @property
    def core(self) -> ModelAverager | None:
        return self.averager.averager if isinstance(self.averager, CoreAverager) else None

    @property
    def params(self) -> Any:
        return self.optim.param_groups

    def begin(self) -> None:
        averager, groups, core = self.averager, self.params, self.core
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
                self.replicas.check_gradients(core.comm, warmup=warmup if is_alone else 0)
            averager.begin(groups)

        self.hold(begin)

    def step_averaged(self, *, skip: bool) -> None:
        """Takes the step of the others with the mean of their gradients, if these are averaged."""
        self.optim.zero_grad()
        if self.gradients is not None and self.gradients.average(skip=skip):
            self.step_inner()

    def close(self) -> None:
        super().close()
        self.replicas.close()
        if self.gradients is not None:
            self.gradients.close()

    @contextmanager
    def uneven(self) -> Iterator[None]:
        stage, self.announced = self.gradients, 0

        def announce_gradients() -> None:
            if self.announced == self.averager.step + 1:
                raise ValueError(
                    "inside uneven(), gradients must be averaged only once per step: use no_sync() "
                    "for all backward passes of a step except the last"
                )
            self.announced = self.averager.step + 1
            self.announce("step", by_gradient=True)

        with super().uneven():
            if stage is not None:
                stage.on_begin = announce_gradients
            try:
                yield
            finally:
                if stage is not None:
                    stage.on_begin = None

    def announce_checked(self, *, skips: bool) -> None:
        """Announces a step, unless its backward pass has done that."""
        if self.announced != self.averager.step + 1:
            self.announce("step")

    def hold(self, work: Callable[[], T], *, due: bool = True) -> T:
        if self.survival is None or not due:
            return work()
        # The copy that undoes a round is also the one that the round works on.
        with host_access():
            return self.survival.hold(work)

    def _after_round(self, held: object) -> None:
        self.replicas.check_others(after_round=bool(held))
        super()._after_round(held)

    def _reset_state(self) -> None:
        for optim in optimizers_in(self.optim):
            reset_state(optim)
