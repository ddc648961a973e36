"""Runs averagers of ``localsgd`` on torch parameters.

An averager here finds the arenas of the parameters and passes them to one of ``localsgd``, which
counts steps and averages. So each of its averagers also works in PyTorch.
"""

from __future__ import annotations

import warnings
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from copy import deepcopy
from functools import partial
from typing import Any, Protocol
from weakref import ref

from torch import Tensor
from torch.autograd import profiler
from torch.distributed.algorithms.model_averaging import averagers as of_torch
from torch.profiler import record_function
from torch.utils.weak import WeakIdRef

from localsgd import averagers as core
from localsgd.arrays import Arena
from localsgd.checks import Uses, caller_level, check_turns, checked_flag
from localsgd.comm import NON_MEMBER, Communicator, MismatchError
from localsgd.core.companions import Companion
from localsgd.core.counting import Counting
from localsgd.core.mean import Mean
from localsgd.core.options.anchored import AnchoredMean
from localsgd.core.refusals.models_in_turn import Turns
from localsgd.core.rule import Rule
from localsgd.core.schedules import Schedule
from localsgd.outer import OuterOptimizer, SlowMo
from localsgd.torch.device import host_access, may_link, to_device
from localsgd.torch.distributed import ProcessGroup, communicator, outside_modes
from localsgd.torch.distributed.groups import as_torch_world
from localsgd.torch.model import (
    Arrangement,
    Placed,
    are_same,
    arranged,
    loaded_arrangement,
    place_of,
    placed,
    saved_arrangement,
    sharded_like,
    warn_of_other_rates,
    warn_of_other_values,
    with_arrays,
    with_tensors,
)
from localsgd.torch.model.arrangement import restore_layout, saved_layout
from localsgd.torch.model.shards import handle_of
from localsgd.torch.options.distributed_saves import SAVE_FIRST_WORKER
from localsgd.torch.options.distributed_states import (
    HAS_OWN_STATE,
    follow_saved_keys,
    is_of_one_rank,
    mixes_ranks,
)
from localsgd.torch.options.earlier_states import leave_out_frozen, may_include_frozen
from localsgd.torch.selecting import Params, params_in, tensors_in, trained_params

_NOT_SAVED = (
    "torch.distributed.checkpoint has not saved each rank's anchor and outer momentum, so these "
    "restart. localsgd.torch.Checkpoints saves them"
)
_DOES_NOT_FIT = "the saved anchor and outer momentum do not fit this training, so these restart: {}"


@of_torch.ModelAverager.register
class ModelAverager(ABC):
    """Base class of averagers, which are called after each local step.

    Attributes:
        process_group: the workers.
        step: the number of local steps so far, counted by ``average_parameters``.
    """

    step: int
    process_group: Any

    def __init__(self, process_group: ProcessGroup = None) -> None:
        """Collective when a process group is used for the first time."""
        if process_group is None:
            comm = communicator(None)
            process_group = as_torch_world(comm) or comm
        self.process_group = process_group
        self.step = 0

    @abstractmethod
    def average_parameters(self, params: Params) -> object:
        """Counts a local step, and averages the parameters if a round is due."""


class Guarding(Protocol):
    """Makes the averager's calls, with safeguards around them."""

    def count_step(
        self, arenas: Sequence[Arena], count: Callable[[], bool], *, is_due: bool
    ) -> bool: ...

    def flush(self, arenas: Sequence[Arena], flush: Callable[[], bool]) -> bool: ...


def _identities(params: Params) -> list[int]:
    """Those of the trained parameters, without the names that every step would pay for."""
    return [id(it) for it in tensors_in(params) if it.requires_grad or it.grad is not None]


def _in_profile(name: str) -> AbstractContextManager[object]:
    """A named block for ``torch.profiler``, if one runs."""
    return record_function(name) if profiler._is_profiler_enabled else nullcontext()


def _steps_by_formula(averager: core.ModelAverager) -> bool:
    """Whether its outer steps have a ``scalar_step``, which also works on tensors."""
    outer = averager.outer
    # That of SlowMo exists only in a round.
    has_formula = outer is None or isinstance(outer, SlowMo) or outer.scalar_step() is not None
    return (
        type(averager.rule) in (Mean, AnchoredMean)
        and not isinstance(averager, core.MovesAverager)
        and has_formula
    )


class CoreAverager(ModelAverager):
    """Runs an averager of ``localsgd`` on torch parameters.

    ``PostLocalSGDOptimizer`` makes one if you pass it an averager of ``localsgd``.
    """

    # Set by a state from torch.distributed.checkpoint, until the ranks have compared it.
    _has_own_state: bool | None = None
    _before_loading: Mapping[str, Any] = {}
    # None after unpickling, until it is made with the saved arguments and state.
    _averager: core.ModelAverager | None = None
    _arguments: Mapping[str, Any] = {}
    _saved: Mapping[str, Any] = {}
    _process_group: ProcessGroup = None
    _home: Placed | None = None
    # The averager's parameters: their tensors, compared by identity, and their places.
    _trained: Sequence[int] = ()
    _known: Placed | None = None
    # The optimizer with these parameters, and the arrangement of a loaded or copied state.
    _optim: Any = None
    _wanted: Arrangement | None = None
    # The layout of a loaded state, and the optimizer's parameters at that time.
    _layout: tuple[list[Any], list[Tensor]] | None = None
    _outer_on_device = False
    _in_place = False
    # The ``Uses.version`` and the parameters with which ``_check_turns`` has nothing to do.
    _checked_turns: tuple[object, object] | None = None
    _turns: Turns | None = None
    # The safeguards of ``AutoSGD``, or what restarts the rounds of other methods after a load.
    guarded: Guarding | None = None
    # A wrapper's function that makes new parameters equal; without it, they may differ.
    make_equal: Callable[[core.ModelAverager], None] | None = None

    def __init__(self, averager: core.ModelAverager, *, outer_on_device: bool = False) -> None:
        """Not collective.

        Args:
            averager: an averager of ``localsgd``.
            outer_on_device: whether outer steps run on the workers' devices, if a backend connects
                these; the same on all ranks. Each of n devices then has 1/n of the anchor and of
                the outer state. Rounds with compression or ``merge`` still use the host.

        Raises:
            ValueError: if this averager's outer steps need the host.
        """
        self._averager = averager
        SAVE_FIRST_WORKER.install()
        self._outer_on_device = checked_flag("outer_on_device", outer_on_device)
        if self._outer_on_device and not _steps_by_formula(averager):
            raise ValueError(
                "outer_on_device needs blocking rounds whose outer optimizer is outer.SGD without "
                f"restarts or outer.SlowMo, as in DiLoCo and SlowMo, got {averager!r}"
            )

    @property
    def averager(self) -> core.ModelAverager:
        """The averager of ``localsgd``. Its first use after unpickling is collective."""
        if self._averager is None:
            made = type(self)(**self._arguments).averager
            made.load_state_dict(with_arrays(self._saved))
            self._averager = made
        return self._averager

    @property
    def comm(self) -> Communicator:
        """The workers that average."""
        return self.averager.comm

    @property
    def schedule(self) -> Schedule:
        """When rounds are due. To change it, set it on all ranks, for example to ``every(8)``."""
        return self.averager.schedule

    @schedule.setter
    def schedule(self, schedule: Schedule) -> None:
        self.averager.schedule = schedule

    @property
    def outer(self) -> OuterOptimizer | None:
        """The outer optimizer, whose numbers you can change between rounds on all ranks."""
        return self.averager.outer

    @property
    def takes_the_mean(self) -> bool:
        """Whether rounds only replace the parameters by their mean."""
        return type(self.averager.rule) is Mean and self.averager.rule.takes_the_mean

    @property
    def process_group(self) -> Any:
        """The workers, as passed to the constructor. Setting it is collective among the new ones.

        By default it is torch's default group if the program has started that, and else ``comm``.
        """
        if self._process_group is not None:
            return self._process_group
        return as_torch_world(self.comm) or self.comm

    @process_group.setter
    def process_group(self, process_group: ProcessGroup) -> None:
        if not self._arguments:
            raise AttributeError(f"the workers of {self.averager!r} cannot be set: make a new one")
        comm = communicator(process_group)
        if comm is not self.comm:
            self._change_workers(comm)
        self._process_group = process_group

    def _change_workers(self, comm: Communicator) -> None:
        averager = self.averager
        step, before = averager.step, averager.rule.rounds
        # In place, since optimizers and gradient stages refer to it.
        type(averager).__init__(averager, comm=comm, **self._arguments)
        self._turns = None
        averager.step = step
        rounds = averager.rule.rounds
        rounds.count = before.count
        rounds.traffic = before.traffic
        rounds.listeners = before.listeners
        self.progress = None, None, (), None

    @property
    def step(self) -> int:
        """The number of local steps so far."""
        return int(self._saved["step"]) if self._averager is None else self._averager.step

    @step.setter
    def step(self, value: int) -> None:
        if self._averager is None:
            self._saved = {**self._saved, "step": value}
        else:
            self._averager.step = value

    def average_parameters(self, params: Params, along: Sequence[Companion] = ()) -> bool:
        """Counts a local step, and averages all trained parameters if a round is due.

        Collective if a round is due, and at the first call, which allocates shared memory for
        the parameters. If it raises, the step is not counted.

        Args:
            params: parameters or parameter groups, changed in place. Ranks must pass the same ones,
                with or without gradients.
            along: other state to average in the same rounds; the same on all ranks.

        Returns:
            Whether the workers averaged.

        Raises:
            MismatchError: on every rank, if steps or parameters differ.
            RankFailure: if a worker died before the round.
            NotImplementedError, TypeError, ValueError: for parameters that cannot be averaged.
        """
        return self._count_step(params, along)

    @property
    def rule(self) -> Rule:
        return self.averager.rule

    @property
    def counting(self) -> Counting:
        return self.averager.counting

    @property
    def begun(self) -> bool:
        """Whether the parameters have their arenas, and outer steps have an anchor."""
        return self._home is not None and self.averager.rule.begun

    @property
    def arrangement(self) -> Arrangement | None:
        """The tensors of the last step, to which the averager's state belongs; None before it."""
        return self._wanted if self._known is None else self._known.arrangement

    def attach(self, optim: Any, arrangement: Arrangement | None = None) -> None:
        """Sets the optimizer that has the parameters; for a copy, also their arrangement."""
        if (
            optim is not self._optim
            and self._known is not None
            and not self.averager.rule.keeps_arrays
        ):
            # As in torch, optimizers may share it; the other one's parameters are still trained.
            self.reset()
        self._optim = optim
        if self._known is None:
            self._wanted = arrangement or self._wanted

    def arenas(self) -> Sequence[Arena]:
        """The arenas of the parameters, for ``host_access()``; none before the first step."""
        return () if self._home is None else self._home.arenas

    def reshard(self) -> None:
        """After the arenas have changed: makes FSDP2 gather the weights again."""
        if self._home is not None:
            with outside_modes():
                self._home.reshard()

    def has_begun_with(self, params: Params) -> bool:
        """Whether training has begun with the current trained parameters."""
        return self.begun and self._has_own_state is None and self._trained == _identities(params)

    def begin(self, params: Params) -> None:
        """Prepares the parameters before a step changes them. Collective.

        If they have changed since the last step, for example because a layer was unfrozen, training
        continues with the new ones as described in ``localsgd.ModelAverager.continue_with``.
        """
        self._begin_or_restart(self._begin_with_params, params)

    def _begin_with_params(self, params: Params) -> None:
        # Placing parameters is collective, but workers may be lost or at other steps.
        self.averager.rule.meet_for_change()
        self.place(params)
        if self._wanted is not None and self._home is not None:
            self._arrange(self._wanted, params)
        elif self._known is None and self._home is not None:
            leave_out_frozen(self.averager, params)
        before, home, self._trained = self._known, self._home, _identities(params)
        if home is None or (home is before and self.averager.rule.begun):
            return
        with outside_modes(), host_access():
            self.averager.continue_with(home.arenas, by_name=False)
            if before is not None:
                before.reshard()
                home.reshard()
            self._known = home

    def resume(self, params: Params) -> None:
        """As ``begin``, but leaves a change since a loaded state to the next step. Collective."""
        self._begin_or_restart(self._resume_with_params, params)

    def _resume_with_params(self, params: Params) -> None:
        if self._wanted is not None and self.averager.comm is not NON_MEMBER:
            self.averager.rule.meet_for_change()
            self.place(params)
            self._arrange(self._wanted, params)
            assert self._home is not None and self._known is not None
            if self._home.names != self._known.names:
                self._home = self._known
                return
        self._begin_with_params(params)

    def _begin_or_restart(self, begin: Callable[[Params], None], params: Params) -> None:
        """Whether the arrays from ``torch.distributed.checkpoint`` fit may show only now."""
        before = self._before_loading
        have_loaded = self._agree_on_loaded_states()
        try:
            begin(params)
        except ValueError as error:
            if not have_loaded or isinstance(error, MismatchError):
                raise
            self._undo_loading(before, _DOES_NOT_FIT.format(error))
            begin(params)

    @outside_modes()
    def _arrange(self, wanted: Arrangement, params: Params) -> None:
        """Begins with the parameters to which a loaded or copied state belongs. Collective."""
        if self._layout is not None:
            saved, listed = self._layout
            restore_layout(saved, wanted, listed, params_in(params), self.comm)
        known = arranged(wanted, params_in(params), self.comm)
        with host_access():
            self.averager.continue_with(known.arenas)
        self._known, self._wanted, home = known, None, self._place(params)
        if known.names == home.names:
            # The same arenas in another order would count as other parameters.
            home.order_like(known)

    def reset(self) -> None:
        """Discards the averager's arrays, so that the next step begins again. Not collective."""
        self.averager.reset()
        self._known, self._wanted, self._trained = None, None, ()

    @property
    def progress(self) -> tuple[Any, ...]:
        """Which parameters it knows; setting this value again undoes a ``begin`` that failed."""
        return self._home, self._known, self._trained, self._wanted

    @progress.setter
    def progress(self, progress: tuple[Any, ...]) -> None:
        self._home, self._known, self._trained, self._wanted = progress

    def leave(self) -> None:
        """Forgets the parameters, so that training can begin again. Not collective."""
        self.progress = None, None, (), self._wanted

    def place(self, params: Params) -> None:
        """Gives the parameters their arenas, which otherwise the first step does. Collective.

        If training starts here, it also compares their values; if they differ between ranks, rank 0
        warns once.
        """
        if self.averager.comm is not NON_MEMBER:
            with outside_modes():
                may_differ = self.averager.step == 0 and self.make_equal is None
                self._place(params, compare_trained=may_differ)

    @outside_modes()
    def flush(self, params: Params, along: Sequence[Companion] = ()) -> bool:
        """Averages now, for example before validating or saving; counts no step. Collective.

        Returns:
            Whether the workers averaged.

        Raises:
            MismatchError, RankFailure: as ``average_parameters``.
        """
        if self.averager.comm is NON_MEMBER:
            return False
        home = self._home
        if home is None or self.averager.rule.is_collective:
            # Otherwise ranks may be lost, and the others need not agree.
            self.begin(params)
            home = self._home
        assert home is not None
        arenas = self._arenas_in(home, self.averager.comm)
        with _in_profile("localsgd.flush"), host_access():
            flush = partial(self.averager.flush, arenas, along)
            held = flush() if self.guarded is None else self.guarded.flush(arenas, flush)
        home.reshard()
        return held

    def mean(self, params: Params) -> dict[Tensor, Tensor]:
        """The workers' mean of each trained parameter, in new tensors. Collective.

        The parameters do not change.
        """
        if self.averager.rule.is_collective or not self.has_begun_with(params):
            self.begin(params)
        if self._home is None:
            return {}
        tensors, means = list[Tensor](), list[Tensor]()
        with host_access():
            for arena, slots in self._home.slots():
                for name, mean in self.averager.mean_of([arena]).items():
                    tensors.append(slots[name].tensor)
                    means.append(slots[name].place.form.tensor(mean))
        self._home.reshard()  # the model's parameters must be those in the result
        found = dict(zip(tensors, to_device(means, [t.device for t in tensors]), strict=True))
        return {tensor: sharded_like(tensor, found[tensor]) for tensor, _ in self._home}

    mean_of = mean  # the name in ``localsgd.averagers``

    def spread_of(self, params: Params) -> float:
        """How far the workers are from their mean, as in ``localsgd.ModelAverager``. Collective."""
        if isinstance(params, Iterator):
            params = list(params)
        if self.averager.rule.is_collective:
            self.begin(params)
        with host_access():
            spread = self.averager.spread_of(self.arenas())
        self.reshard()
        return spread

    def record_samples(self, count: int) -> None:
        """Adds ``count`` samples to this worker's weight in the next round."""
        self.averager.record_samples(count)

    def state_dict(self) -> dict[str, Any]:
        """Returns everything that this rank needs to resume."""
        follow_saved_keys()
        if self._averager is None:
            return dict(self._saved)
        state: dict[str, Any] = with_tensors(self._averager.state_dict())
        if self._optim is not None and self.arrangement is not None:
            state["arrangement"] = saved_arrangement(self.arrangement, self._listed())
            if self._known is not None and not self.takes_the_mean:
                state["layout"] = saved_layout(self.arrangement, self._listed())
            elif self._layout is not None:
                state["layout"] = self._layout[0]
        if self._has_own_state is not None:
            state[HAS_OWN_STATE] = self._has_own_state
        return state

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a ``state_dict``.

        Warns:
            UserWarning: if it was saved with another schedule.

        Raises:
            TypeError, ValueError: if it does not fit; nothing has changed.
        """
        self._has_own_state = None
        self._before_loading = {}
        needs_own_state = not self.averager.rule.state.takes_other_ranks
        was_own = state_dict.get(HAS_OWN_STATE) if isinstance(state_dict, Mapping) else None
        if needs_own_state and (was_own or is_of_one_rank(state_dict) or mixes_ranks(state_dict)):
            self._load_distributed(state_dict)
        else:
            self._load_whole(state_dict)
            if was_own is not None:
                # It begins again together with the ranks that must discard their state.
                self.reset()
                self._has_own_state = False

    def _load_distributed(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a state of ``torch.distributed.checkpoint``; only its step, if it does not fit."""
        self._has_own_state = False
        if self.averager.rule.state.of_another_rank(state_dict) or mixes_ranks(state_dict):
            self._load_step(state_dict["step"])
            return
        before = self.averager.state_dict()
        try:
            self._load_whole(state_dict)
        except (TypeError, ValueError) as error:
            self._load_step(state_dict["step"], _DOES_NOT_FIT.format(error))
            return
        self._has_own_state = True
        self._before_loading = before

    def _load_whole(self, state_dict: Mapping[str, Any]) -> None:
        state = with_arrays(state_dict)
        saved = state.get("arrangement") if isinstance(state, Mapping) and self._optim else None
        try:
            wanted = None if saved is None else loaded_arrangement(saved, self._listed())
        except ValueError:
            if self.averager.rule.keeps_arrays:
                raise
            wanted = None
        fits = wanted is None or are_same(wanted, self.arrangement or ())
        if wanted is None and self._known is not None and self._optim is not None:
            fits = not may_include_frozen(state, self._optim.param_groups)
        if fits:
            self.averager.load_state_dict(state)
            return
        before, arrangement = self.averager.state_dict(), self.arrangement
        self.reset()
        try:
            self.averager.load_state_dict(state)
            self._wanted = wanted
            self._layout = (state["layout"], self._listed()) if "layout" in state else None
        except BaseException:
            self.averager.load_state_dict(before)
            self._wanted = arrangement
            raise

    def _agree_on_loaded_states(self) -> bool:
        """Whether torch has loaded each rank's own state; if not, all restart. Collective."""
        is_own = self._has_own_state
        before = self._before_loading
        self._has_own_state = None
        self._before_loading = {}
        averager = self.averager
        rule = averager.rule
        # A rank that has loaded nothing cannot know whether the others have.
        may_lack_state = not rule.state.takes_other_ranks and rule.arrays.are_divided
        if self.comm is NON_MEMBER or (
            is_own is None and (averager.rule.begun or not may_lack_state)
        ):
            return False
        have_own = self.comm.collect_ranks(bool(is_own), label="the loaded state")
        if all(have_own) or not any(have_own):
            return all(have_own)
        # The program may have set numbers since, such as the outer rate; only other ranks can tell.
        numbers = None if is_own else averager.state_dict()["hyperparameters"]
        of_ranks = self.comm.collect_ranks(numbers, label="the outer optimizer's numbers")
        if is_own:
            self._undo_loading({**before, "hyperparameters": of_ranks[have_own.index(False)]})
        elif is_own is None:
            self.reset()
        return False

    def _undo_loading(self, before: Mapping[str, Any], warning: str = _NOT_SAVED) -> None:
        """Keeps the loaded step, and the samples that the program has recorded since."""
        step = self.step
        samples = self.averager.counting.ledger.of_step
        self.reset()
        self.averager.load_state_dict(before)
        self._load_step(step, warning)
        if samples is not None:
            self.record_samples(samples)

    def _load_step(self, step: int, warning: str = _NOT_SAVED) -> None:
        warnings.warn(warning, stacklevel=caller_level())
        self.reset()
        self.step = step
        self.averager.rule.start_period()

    def _listed(self) -> list[Tensor]:
        return [param for group in self._optim.param_groups for param in group["params"]]

    def __deepcopy__(self, memo: dict[int, Any]) -> CoreAverager:
        """A copy with its own step counter, for the same workers; not collective."""
        copied = type(self).__new__(type(self))
        memo[id(self)] = copied
        vars(copied).update(vars(self), _home=None, _known=None, _optim=None, _wanted=None)
        copied._layout = None
        copied.guarded = None
        copied.make_equal = None
        copied._turns = None
        copied._checked_turns = None
        copied._averager = deepcopy(self._averager, memo)
        return copied

    def __getstate__(self) -> dict[str, Any]:
        """The arguments and the state. The unpickled averager uses all workers of its job."""
        if not self._arguments or self._process_group is not None:
            raise TypeError(
                "only averagers of all workers whose class torch has, too, can be pickled, got "
                f"{type(self).__name__} of {self.process_group!r}: save its state_dict()"
            )
        return {"arguments": self._arguments, "saved": self.state_dict()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._arguments, self._saved = state["arguments"], state["saved"]

    def _count_step(self, params: Params, along: Sequence[Companion]) -> bool:
        """Lets the averager count a step, with the arenas of the parameters."""
        if self._has_own_state is not None:
            self._agree_on_loaded_states()
        averager, home = self.averager, self._home
        if averager.comm is NON_MEMBER:
            averager.step += 1
            return False
        if home is None or self._checked_turns != (Uses.version, ref(home)):
            if isinstance(params, Iterator):
                params = list(params)
            self._check_turns(params, home)
        method = averager.average_parameters
        due = averager.rule.group_due(averager.step + 1)
        if due is None and home is not None and averager.rule.is_collective:
            return self._call_core(method, home, home.arenas, along, is_due=False)
        with nullcontext() if due is None and home is not None else outside_modes():
            if due is not None or home is None:
                home = self._place(params, in_round=True)
            else:
                home.check_forms()
            arenas = self._arenas_in(home, due)
            name = "localsgd.round" if averager.rule.is_collective else "localsgd.exchange"
            with (
                nullcontext() if due is None and averager.rule.is_collective else _in_profile(name)
            ):
                return self._call_core(method, home, arenas, along, is_due=due is not None)

    def _check_turns(self, params: Params, home: Placed | None) -> None:
        """Looks for other averagers of these parameters, and for other models of this averager."""
        version = Uses.version
        if home is not None:
            check_turns(self, home.names, takes_means=self.takes_the_mean)
        if self._turns is None:
            self._turns = Turns(self.averager.rule.rounds)
        if self._turns.calls_left and self.averager.period != 1:
            # Unlike ids, these tell a new tensor from one that has been freed.
            identities = set[WeakIdRef]()
            # Invalid parameters are an error in the next round.
            with suppress(NotImplementedError, KeyError, TypeError):
                identities.update(WeakIdRef(handle_of(tensor)) for tensor in tensors_in(params))
            self._turns.watch(self._turns.overlapping(identities))
        elif home is not None:
            self._checked_turns = version, ref(home)

    def _call_core(
        self,
        method: Callable[..., bool],
        home: Placed,
        arenas: Sequence[Arena],
        along: Sequence[Companion],
        *,
        is_due: bool,
    ) -> bool:
        with host_access():
            if self.guarded is None:
                had_round = method(arenas, along)
            else:
                count = partial(method, arenas, along)
                had_round = self.guarded.count_step(arenas, count, is_due=is_due)
        if had_round:
            home.reshard()
        return had_round

    def _arenas_in(self, home: Placed, group: Communicator | None) -> Sequence[Arena]:
        """The arenas for a round of ``group``, which average on the devices if that is possible."""
        stays = group is not None and (self._outer_on_device or self.takes_the_mean)
        arenas = home.on_devices(group) if group is not None and stays else None
        return home.arenas if arenas is None else arenas

    def _place(
        self, params: Params, *, in_round: bool = False, compare_trained: bool = False
    ) -> Placed:
        comm, home = self.averager.comm, self._home
        first = home is None
        compared: dict[str, Tensor] = {}
        if isinstance(params, Iterator):
            params = list(params)
        if in_round and home is not None and home.is_unchanged(_identities(params)):
            return home

        def select() -> dict[str, Tensor]:
            if home is not None and not self.takes_the_mean:
                home.check_forms()
            trained = trained_params(params)
            if first and any(place_of(tensor) is None for tensor in trained.values()):
                given = params_in(params).items()
                compared.update((n, t) for n, t in given if compare_trained or n not in trained)
            return trained

        self._home = placed(select, comm, self._home, in_round=in_round)
        if self._home is not home and self.make_equal is not None:
            self.make_equal(self.averager)
        if first:
            may_link(comm)  # now, so that no round has this collective
            warn_of_other_rates(comm, params)
            if any(comm.collect(bool(compared))):
                warn_of_other_values(comm, compared)
            self._in_place = self.takes_the_mean and self._home.can_average_in_place(comm)
        for arena in self._home.arenas:
            arena.averages_in_place = self._in_place
        return self._home
