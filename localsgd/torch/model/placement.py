"""``Placement``: follows which tensors an averager trains, and keeps their arenas."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any
from weakref import ref

from torch import Tensor
from torch.utils.weak import WeakIdRef

from localsgd.arrays import Arena
from localsgd.checks import Uses, check_turns
from localsgd.comm import NON_MEMBER, Communicator
from localsgd.core.mean import Mean
from localsgd.core.options.anchored import AnchoredMean
from localsgd.core.refusals.models_in_turn import Turns
from localsgd.core.rule import Rule
from localsgd.torch.device import host_access, may_link, to_device
from localsgd.torch.distributed import outside_modes
from localsgd.torch.model.arrangement import (
    Arrangement,
    are_same,
    arranged,
    loaded_arrangement,
    restore_layout,
    saved_arrangement,
    saved_layout,
)
from localsgd.torch.model.layouts import place_of, with_arrays, with_tensors
from localsgd.torch.model.places import Placed, placed
from localsgd.torch.model.shards import handle_of, sharded_like
from localsgd.torch.model.starting import warn_of_other_rates, warn_of_other_values
from localsgd.torch.selecting import Params, params_in, tensors_in, trained_params

_REMEDY = (
    "pass the optimizers of one model as a list, as in AutoSGD([muon, adamw], model=model), and "
    "give no parameter to two trainings"
)


class Placement:
    """The parameters of one rule, which the program may freeze, replace or convert.

    Attributes:
        current: the trained tensors with their arenas; None before the first step.
        optim: the optimizer that has them, if there is one.
        takes_the_mean: whether rounds only replace the parameters by their mean.
        outer_on_device: whether outer steps run on the workers' devices; without compression, only
            if these are connected.
        make_equal: a wrapper's function that makes new parameters equal; without it they may
            differ.
        before_start: called with the first parameters, unless a loaded state names its own.
    """

    def __init__(self, rule: Rule) -> None:
        self.optim: Any = None
        self.outer_on_device = False
        self.make_equal: Callable[[Rule], None] | None = None
        self.before_start: Callable[[Rule, Params], None] | None = None
        self.follow(rule)

    def follow(self, rule: Rule) -> None:
        """Starts without parameters, for a new rule."""
        self.rule = rule
        self.takes_the_mean = type(rule) is Mean
        self.current: Placed | None = None
        # The tensors to which the rule's arrays belong, and the ids of the trained parameters then.
        self._known: Placed | None = None
        self._trained: Sequence[int] = ()
        # The arrangement of a loaded or copied state; its layout, and the optimizer's tensors then.
        self._wanted: Arrangement | None = None
        self._layout: tuple[list[Any], list[Tensor]] | None = None
        self._in_place = False
        self._turns = Turns(rule.rounds)
        # The ``Uses.version`` and the parameters with which ``check_turns`` has nothing to do.
        self._checked_turns: tuple[object, object] | None = None

    def attach(self, optim: Any, arrangement: Arrangement | None) -> None:
        if optim is not self.optim and self._known is not None and not self.rule.keeps_arrays:
            # As in torch, optimizers may share it; the other one's parameters are still trained.
            self.reset()
        self.optim = optim
        if self._known is None:
            self._wanted = arrangement or self._wanted

    # The arenas

    @property
    def arenas(self) -> Sequence[Arena]:
        """Those of the parameters, for ``host_access()``; none before the first step."""
        return () if self.current is None else self.current.arenas

    def arenas_in(self, group: Communicator | None) -> Sequence[Arena]:
        """The arenas for a round of ``group``, which average on the devices if that is possible."""
        rule = self.rule
        is_exact = type(rule) is AnchoredMean and not rule.arrays.compressed.acts
        may_stay = self.takes_the_mean or (self.outer_on_device and is_exact)
        if self.current is None or group is None or not (may_stay and may_link(group)):
            return self.arenas
        return self.current.on_devices(group) or self.arenas

    def reshard(self) -> None:
        """After the arenas have changed: makes FSDP2 gather the weights again."""
        if self.current is not None:
            self.current.reshard()

    def means(self) -> dict[Tensor, Tensor]:
        """The workers' mean of each tensor, on its device. Collective."""
        if self.current is None:
            return {}
        tensors: list[Tensor] = []
        means: list[Tensor] = []
        with host_access():
            for arena, slots in self.current.slots():
                for name, mean in self.rule.mean_of([arena]).items():
                    tensors.append(slots[name].tensor)
                    means.append(slots[name].form.tensor(mean))
        self.reshard()  # the model's parameters must be those in the result
        found = dict(zip(tensors, to_device(means, [t.device for t in tensors]), strict=True))
        return {tensor: sharded_like(tensor, found[tensor]) for tensor, _ in self.current}

    def place(self, params: Params) -> None:
        """Gives the parameters their arenas. Collective.

        If training starts here and their values differ between ranks, rank 0 warns once.
        """
        if self.rule.comm is not NON_MEMBER:
            with outside_modes():
                self._place(params, compares=self.rule.step == 0 and self.make_equal is None)

    def place_for_round(self, params: Params) -> None:
        """As ``place``, but collective only if something has changed; the round finds the rest."""
        if self.current is None or not self.current.is_unchanged(_identities(params)):
            self._place(params, in_round=True)

    def _place(self, params: Params, *, in_round: bool = False, compares: bool = False) -> Placed:
        comm = self.rule.comm
        before = self.current
        compared: dict[str, Tensor] = {}

        def select() -> dict[str, Tensor]:
            if before is not None and not self.takes_the_mean:
                before.check_forms()
            trained = trained_params(params)
            if before is None and any(place_of(tensor) is None for tensor in trained.values()):
                given = params_in(params).items()
                compared.update((name, t) for name, t in given if compares or name not in trained)
            return trained

        current = self.current = placed(select, comm, before, in_round=in_round)
        if current is not before and self.make_equal is not None:
            self.make_equal(self.rule)
        elif current is not before and before is not None and self.takes_the_mean:
            self._average_frozen(before, current, params, in_round=in_round)
        if before is None:
            may_link(comm)  # now, so that no round has this collective
            warn_of_other_rates(comm, params)
            if any(comm.collect(bool(compared))):
                warn_of_other_values(comm, compared)
            self._in_place = self.takes_the_mean and current.can_average_in_place(comm)
        self._configure(current)
        return current

    def _average_frozen(
        self, before: Placed, current: Placed, params: Params, *, in_round: bool
    ) -> None:
        """Takes the last mean of the parameters that the program has frozen. Collective.

        Only an averager without a wrapper needs this, since its rule learns of no change before a
        flush.
        """
        if not in_round and self._known is before:
            return
        untrained = set(map(id, tensors_in(params))) - {id(tensor) for tensor, _ in current}
        frozen = {
            str(number): tensor
            for number, (tensor, place) in enumerate(before)
            if id(tensor) in untrained and place_of(tensor) is place
        }
        if frozen:
            leaving = Placed(frozen)
            with host_access():
                self.rule.rounds.average_now(leaving.arenas)
            leaving.reshard()

    def _configure(self, tensors: Placed) -> None:
        self.rule.rounds.on_device = self.outer_on_device
        for arena in tensors.arenas:
            arena.averages_in_place = self._in_place
            arena.checks_start = self.make_equal is None

    def check_turns(self, params: Params) -> None:
        """Looks for other averagers of these parameters, and for other models of this averager."""
        version = Uses.version
        current = self.current
        if current is not None:
            if self._checked_turns == (version, ref(current)):
                return
            check_turns(self, current.names, takes_means=self.takes_the_mean, remedy=_REMEDY)
        if self._turns.calls_left and self.rule.counting.period != 1:
            # Unlike ids, these tell a new tensor from one that has been freed.
            identities = set[WeakIdRef]()
            # Invalid parameters are an error in the next round.
            with suppress(NotImplementedError, KeyError, TypeError):
                identities.update(WeakIdRef(handle_of(tensor)) for tensor in tensors_in(params))
            self._turns.watch(self._turns.overlapping(identities))
        elif current is not None:
            self._checked_turns = version, ref(current)

    # The parameters to which the rule's arrays belong

    @property
    def begun(self) -> bool:
        """Whether the parameters have their arenas, and outer steps have an anchor."""
        return self.current is not None and self.rule.begun

    def has_begun_with(self, params: Params) -> bool:
        return self.begun and self._trained == _identities(params)

    @property
    def arrangement(self) -> Arrangement | None:
        return self._wanted if self._known is None else self._known.arrangement

    def begin(self, params: Params) -> None:
        rule = self.rule
        # Placing parameters is collective, but workers may be lost or at other steps.
        rule.meet_for_change()
        self.place(params)
        if self.current is not None and self._wanted is not None:
            self._arrange(self._wanted, params)
        elif self.current is not None and self._known is None and self.before_start is not None:
            self.before_start(rule, params)
        before = self._known
        current = self.current
        self._trained = _identities(params)
        if current is None or (current is before and rule.begun):
            return
        with outside_modes(), host_access():
            rule.continue_with(current.arenas, by_name=False)
            if before is not None:
                before.reshard()
                current.reshard()
            self._known = current

    def resume(self, params: Params) -> None:
        if self._wanted is not None and self.rule.comm is not NON_MEMBER:
            self.rule.meet_for_change()
            self.place(params)
            self._arrange(self._wanted, params)
            assert self.current is not None and self._known is not None
            if self.current.names != self._known.names:
                self.current = self._known
                return
        self.begin(params)

    @outside_modes()
    def _arrange(self, wanted: Arrangement, params: Params) -> None:
        """Begins with the parameters to which a loaded or copied state belongs. Collective."""
        comm = self.rule.comm
        if self._layout is not None:
            saved, listed = self._layout
            restore_layout(saved, wanted, listed, params_in(params), comm)
        known = arranged(wanted, params_in(params), comm)
        self._configure(known)
        with host_access():
            self.rule.continue_with(known.arenas)
        current = self._place(params)
        self._known = known
        self._wanted = None
        if known.names == current.names:
            # The same arenas in another order would count as other parameters.
            current.order_like(known)

    def reset(self) -> None:
        """Discards the rule's arrays, so that the next step begins again. Not collective."""
        self.rule.reset()
        self._known = None
        self._wanted = None
        self._trained = ()

    @property
    def progress(self) -> tuple[Any, ...]:
        """Which parameters it knows; setting this value again undoes a ``begin`` that failed."""
        return self.current, self._known, self._trained, self._wanted

    @progress.setter
    def progress(self, progress: tuple[Any, ...]) -> None:
        self.current, self._known, self._trained, self._wanted = progress

    def leave(self) -> None:
        """Forgets the parameters, so that training can begin again. Not collective."""
        self.progress = None, None, (), self._wanted

    # The rule's state, with the parameters to which it belongs

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = with_tensors(self.rule.state_dict())
        if self.optim is not None and self.arrangement is not None:
            state["arrangement"] = saved_arrangement(self.arrangement, self._listed())
            if self._known is not None and not self.takes_the_mean:
                state["layout"] = saved_layout(self.arrangement, self._listed())
            elif self._layout is not None:
                state["layout"] = self._layout[0]
        return state

    def load_state_dict(self, state_dict: Mapping[str, Any], *, may_fit: bool = True) -> None:
        """``may_fit``: whether a state without an arrangement may have the current one."""
        state = with_arrays(state_dict)
        wanted = self._arrangement_in(state)
        if wanted is None:
            fits = may_fit or self._known is None
        else:
            fits = are_same(wanted, self.arrangement or ())
        if fits:
            self.rule.load_state_dict(state)
        else:
            self._load_rearranged(state, wanted)

    def _load_rearranged(self, state: Mapping[str, Any], wanted: Arrangement | None) -> None:
        """Loads the state of other parameters, with which the next ``begin`` starts."""
        rule = self.rule
        before = rule.state_dict()
        arrangement = self.arrangement
        self.reset()
        try:
            rule.load_state_dict(state)
            self._wanted = wanted
            self._layout = (state["layout"], self._listed()) if "layout" in state else None
        except BaseException:
            rule.load_state_dict(before)
            self._wanted = arrangement
            raise

    def _arrangement_in(self, state: object) -> Arrangement | None:
        saved = state.get("arrangement") if isinstance(state, Mapping) and self.optim else None
        try:
            return None if saved is None else loaded_arrangement(saved, self._listed())
        except ValueError:
            if self.rule.keeps_arrays:
                raise
            return None

    def _listed(self) -> list[Tensor]:
        return [param for group in self.optim.param_groups for param in group["params"]]


def _identities(params: Params) -> list[int]:
    """Those of the trained parameters, without the names that every step would pay for."""
    return [id(t) for t in tensors_in(params) if t.requires_grad or t.grad is not None]
