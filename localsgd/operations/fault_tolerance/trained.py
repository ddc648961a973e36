"""Copies everything in a training that a round may change, to restore it if the round fails."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any
from weakref import proxy

from localsgd.arrays import Arena
from localsgd.comm.communicator import Array
from localsgd.core.averager import ModelAverager
from localsgd.core.options.several_optimizers import has_plain_arrays
from localsgd.core.protocols import Correcting, Holder, Stateful
from localsgd.operations.fault_tolerance.stages import repeat_after_losses, welcome_workers


class Trained:
    """A ``PostLocalSGDOptimizer`` over arenas, whose rounds may be repeated.

    Attributes:
        averager: runs the rounds.
    """

    _copies: Sequence[Array] = ()

    def __init__(self, training: Any) -> None:
        """Raises TypeError if its averager is not one of ``localsgd.averagers``."""
        if not isinstance(training.averager, ModelAverager):
            raise TypeError(
                f"training must have an averager of localsgd.averagers, got {training.averager!r}"
            )
        if has_plain_arrays(training.optim):
            raise TypeError(
                "a Survival needs an Arena and an optimizer of localsgd.optim, got a "
                f"{type(training.optim).__name__} with plain arrays"
            )
        # The training has its ``Survival``, which has this object.
        self._training: Any = proxy(training)
        self.averager = training.averager

    @property
    def arenas(self) -> Sequence[Arena]:
        """The parameters."""
        found: Sequence[Arena] = self._training.optim.arenas
        return found

    def arrays(self) -> Sequence[Array]:
        """The arrays that a round changes in place, parameters included."""
        return [*(arena.flat for arena in self.arenas), *self._gradients()]

    def _gradients(self) -> Sequence[Array]:
        """The memory in which gradients are averaged."""
        return [] if self._training.gradients is None else [it.grad.flat for it in self.arenas]

    @property
    def buffers(self) -> list[Stateful]:
        """The buffers that are averaged with the parameters."""
        return [entry for entry in self._training.along if isinstance(entry, Stateful)]

    @property
    def parts(self) -> list[Stateful]:
        """The other objects that a round may change."""
        averages_optimizer = len(self._training.along) > len(self.buffers)
        return [*self.buffers, self._training.optim] if averages_optimizer else self.buffers

    def attach(self, holder: Holder) -> None:
        """Lets this ``Survival`` run all rounds and averages of gradients from now on."""
        self._training.survival = holder
        self._training._stages.attach("survival", repeat_after_losses)
        self._training._stages.attach("joining", welcome_workers)

    def regroup(self) -> None:
        """Adapts gradients and their corrections to the current workers. Collective."""
        if self._training.gradients is not None:
            self._training.gradients.regroup()
        if isinstance(self._training.optim, Correcting) and self.begun:
            self._training.optim.center(self.averager.comm)

    def check_growing(self) -> None:
        """Raises ValueError if workers cannot join."""

    def schedulers(self) -> Sequence[Stateful]:
        """The optimizer's schedulers that are no dependents, in the same order on all workers."""
        return ()

    @property
    def begun(self) -> bool:
        """Whether ``begin`` was called, if that is necessary."""
        return self.averager.rule.begun

    def begin(self) -> None:
        """Passes the parameters to the averager. Collective."""
        frozen = getattr(self._training.optim, "frozen", ())
        self.averager.continue_with(self.arenas, frozen=frozen)

    def resume(self) -> None:
        """Begins with the parameters of a loaded state. Collective.

        If the program trains others, the next step changes to them, as in the run that has saved.
        """
        self.averager.begin(self.arenas)

    @property
    def is_resuming(self) -> bool:
        """Whether a state was loaded that other workers can only read after ``begin``."""
        return self.averager.rule.trained.has_started and not self.begun

    def _which_parameters(self) -> Any:
        """Which parameters are trained now, for ``_return_to``."""
        return getattr(self._training.optim, "added", None)

    def _return_to(self, parameters: Any) -> None:
        """Forgets parameters that were added since then."""
        if parameters is not None:
            self._training.optim.added = parameters

    def words(self) -> list[str]:
        """Descriptions that must be equal on a worker that joins."""
        training = self._training
        return [
            *(line for arena in self.arenas for line in arena.layout.lines()),
            f"optimizer {type(training.optim).__name__}",
            *self.averager.rule.description(),
            f"gradients {training.gradients!r}",
            *(f"along {type(entry).__name__}" for entry in training.along),
        ]

    def state_for_new(self) -> dict[str, Any]:
        """The state that a new worker takes over from this one, besides ``arrays``."""
        return {
            "optim": self._training.optim.state_dict(),
            "averager": self.averager.rule.state.for_new(),
            "buffers": [buffers.state_dict() for buffers in self.buffers],
        }

    def take_over(self, state: Mapping[str, Any]) -> None:
        """Loads the ``state_for_new`` of another worker; not collective."""
        self._training.optim.load_state_dict(state["optim"])
        self.averager.rule.state.take_over(state["averager"])
        for buffers, values in zip(self.buffers, state["buffers"], strict=True):
            buffers.load_state_dict(values)

    def take_copies(self) -> None:
        """Copies everything that a round may change; reuses the memory of the last copies."""
        arenas, gradients = self.arenas, self._gradients()
        arrays = [*(arena.read() for arena in arenas), *gradients]
        if [copy.size for copy in self._copies] != [array.size for array in arrays]:
            self._copies = [array.copy() for array in arrays]
        for copy, array in zip(self._copies, arrays, strict=True):
            copy[...] = array
        self._copied_from, self._of_averager = (
            (arenas, gradients),
            self.averager.rule.state.snapshot(),
        )
        self._parameters = self._which_parameters()
        self._states = [self._copied(part) for part in self.parts]

    def _copied(self, part: Stateful) -> dict[str, Any]:
        return part.state_dict()

    def put_back(self) -> None:
        """Restores everything from the copies."""
        self._return_to(self._parameters)
        arenas, gradients = self._copied_from
        arrays = [*(arena.flat for arena in arenas), *gradients]
        for copy, array in zip(self._copies, arrays, strict=True):
            array[...] = copy
        self.averager.rule.state.put_back(self._of_averager)
        for part, state in zip(self.parts, self._states, strict=True):
            part.load_state_dict(state)
