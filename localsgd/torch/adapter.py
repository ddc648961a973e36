"""``TensorAdapter``: lets any averager of ``localsgd`` work on torch's parameters.

It stands between the averager and its rule, which gets the parameters as arenas.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from functools import partial
from typing import Any, NoReturn, Protocol, cast
from weakref import ref

from torch.autograd import profiler
from torch.profiler import record_function

from localsgd.arrays import Arena
from localsgd.arrays.arena import are_arenas
from localsgd.comm import NON_MEMBER
from localsgd.core.averager import ModelAverager
from localsgd.core.companions import Companion
from localsgd.core.rule import Rule
from localsgd.torch import wiring
from localsgd.torch.device import host_access
from localsgd.torch.distributed import outside_modes
from localsgd.torch.selecting import Params


class Guarding(Protocol):
    """Makes the rule's calls, with safeguards around them."""

    def count_step(
        self, arenas: Sequence[Arena], count: Callable[[], bool], *, is_due: bool
    ) -> bool: ...

    def flush(self, arenas: Sequence[Arena], flush: Callable[[], bool]) -> bool: ...


def adapter_of(averager: ModelAverager) -> TensorAdapter:
    """The averager's adapter for tensors, which it gets now if it has none. Not collective."""
    if isinstance(averager.adapter, Rule):
        averager.adapter = TensorAdapter(averager.adapter)
    return cast(TensorAdapter, averager.adapter)


class TensorAdapter:
    """The averager's calls for parameters or parameter groups; ``ModelAverager`` explains them.

    Rounds average all that require a gradient or have one. The first call is collective.

    Attributes:
        placement: the arenas of the parameters.
    """

    def __init__(self, rule: Rule) -> None:
        self.rule = rule
        self.placement = wiring.new_placement(rule)
        self._guarding: Callable[[], Guarding | None] = lambda: None
        self._loads = wiring.loads_for(self, {})

    def attach(self, optim: Any, arrangement: Any = None) -> None:
        """Sets the optimizer that has the parameters; for a copy, also their arrangement."""
        self.placement.attach(optim, arrangement)

    def guard_by(self, guarding: Guarding) -> None:
        """Sets a training's safeguards, which refer to the averager; so the training keeps them."""
        self._guarding = ref(guarding)

    @property
    def arrangement(self) -> Any:
        """The tensors of the last step, by arena and name; None before it."""
        return self.placement.arrangement

    @property
    def takes_the_mean(self) -> bool:
        """Whether rounds only replace the parameters by their mean."""
        return self.placement.takes_the_mean

    # Steps and rounds

    def after_step(self, params: Params, step: int, along: Sequence[Companion]) -> bool:
        rule = self.rule
        placement = self.placement
        if self._loads is not None and self._loads.are_pending:
            self._loads.agree()
        if rule.comm is NON_MEMBER:
            return False
        params = _listed(params)
        try:
            placement.check_turns(params)
            group = rule.group_due(step)
            if group is None and placement.current is not None:
                if rule.is_collective:
                    return self._run(placement.arenas, step, along, is_due=False)
                placement.current.check_forms()
                with _in_profile("localsgd.exchange"):
                    return self._run(placement.arenas, step, along, is_due=False)
            with outside_modes():
                placement.place_for_round(params)
                arenas = placement.arenas_in(group)
                name = "localsgd.round" if rule.is_collective else "localsgd.exchange"
                with nullcontext() if group is None and rule.is_collective else _in_profile(name):
                    return self._run(arenas, step, along, is_due=group is not None)
        except Exception as error:
            wiring.use_program_names(error, params)
            raise

    def _run(
        self, arenas: Sequence[Arena], step: int, along: Sequence[Companion], *, is_due: bool
    ) -> bool:
        guarding = self._guarding()
        with host_access():
            if guarding is None:
                had_round = self.rule.after_step(arenas, step, along)
            else:
                count = partial(self._run_and_count, arenas, step, along)
                had_round = guarding.count_step(arenas, count, is_due=is_due)
        if had_round:
            self.placement.reshard()
        return had_round

    def _run_and_count(
        self, arenas: Sequence[Arena], step: int, along: Sequence[Companion]
    ) -> bool:
        """Safeguards expect the step to be counted before the averager does that."""
        had_round = self.rule.after_step(arenas, step, along)
        self.rule.counting.step = step
        self.rule.counting.ledger.of_step = None
        return had_round

    @outside_modes()
    def flush(self, params: Params, along: Sequence[Companion]) -> bool:
        rule = self.rule
        if rule.comm is NON_MEMBER:
            return False
        # In asynchronous training ranks may be lost, and the others need not agree.
        if self.placement.current is None or rule.is_collective:
            self.begin(params)
        arenas = self.placement.arenas_in(rule.comm)
        guarding = self._guarding()
        with _in_profile("localsgd.flush"), host_access():
            flush = partial(rule.flush, arenas, along)
            try:
                had_round = flush() if guarding is None else guarding.flush(arenas, flush)
            except Exception as error:
                wiring.use_program_names(error, params)
                raise
        self.placement.reshard()
        return had_round

    def mean_of(self, params: Params) -> Any:
        """A new tensor for each trained parameter; arrays for the arenas that a listener gets."""
        if are_arenas(params):
            return self.rule.mean_of(params)
        params = _listed(params)
        if self.rule.is_collective or not self.has_begun_with(params):
            self.begin(params)
        return self.placement.means()

    def spread_of(self, params: Params) -> float:
        if are_arenas(params):
            return self.rule.spread_of(params)
        if self.rule.is_collective:
            self.begin(params)
        with host_access():
            spread = self.rule.spread_of(self.placement.arenas)
        self.placement.reshard()
        return spread

    # The parameters

    def has_begun_with(self, params: Params) -> bool:
        """Whether training has begun with the current trained parameters."""
        if self._loads is not None and self._loads.are_pending:
            return False
        return self.placement.has_begun_with(params)

    def begin(self, params: Params) -> None:
        """Begins, or continues with other parameters if they have changed. Collective."""
        self._begin_by(self.placement.begin, params)

    def resume(self, params: Params) -> None:
        """As ``begin``, but leaves a change since a loaded state to the next step. Collective."""
        self._begin_by(self.placement.resume, params)

    def _begin_by(self, begin: Callable[[Params], None], params: Params) -> None:
        if self._loads is None:
            begin(_listed(params))
        else:
            self._loads.begin_or_restart(partial(begin, _listed(params)))

    def continue_with(self, params: Params, *, frozen: Collection[str], by_name: bool) -> None:
        if frozen:
            raise TypeError(f"torch's parameters are frozen by requires_grad, got {frozen=}")
        self.begin(params)

    def reset(self) -> None:
        self.placement.reset()

    # The state

    def state_dict(self) -> dict[str, Any]:
        wiring.follow_saved_keys()
        state = self.placement.state_dict()
        return state if self._loads is None else {**state, **self._loads.entries()}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self._loads = wiring.loads_for(self, state_dict)
        if self._loads is None:
            self.placement.load_state_dict(state_dict)
        else:
            self._loads.load(state_dict)

    def __deepcopy__(self, memo: dict[int, Any]) -> TensorAdapter:
        """A copy gets its parameters in its next call."""
        copied = TensorAdapter(deepcopy(self.rule, memo))
        copied.placement.outer_on_device = self.placement.outer_on_device
        if self._loads is not None:
            copied._loads = self._loads.copy_for(copied)
        return copied

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "only averagers of all workers whose class torch has, too, can be pickled, got "
            f"{self.rule!r}: save its state_dict()"
        )


def _listed(params: Params) -> Params:
    """An iterator such as ``model.parameters()`` can be read only once."""
    return list(params) if type(params) is not list and isinstance(params, Iterator) else params


def _in_profile(name: str) -> AbstractContextManager[object]:
    """A named block for ``torch.profiler``, if one runs."""
    return record_function(name) if profiler._is_profiler_enabled else nullcontext()
