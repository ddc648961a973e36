"""``PostLocalSGDOptimizer``: takes a local step, then averages if that is due.

The wrapper has no state of its own. Parameter groups and optimizer state are those of the inner
optimizer, and the step count is the averager's. ``localsgd.torch`` derives its class from this one.
Options wrap the two calls of a step; see ``stages.py``.

Source: torch.distributed.optim.PostLocalSGDOptimizer (PyTorch 2.13), with the same members and
state dict.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from inspect import signature
from typing import TYPE_CHECKING, Any, Self

from localsgd.arrays import Buffers
from localsgd.arrays.resizing import SavedStates
from localsgd.checks import from_npz
from localsgd.comm import NON_MEMBER, Communicator, Traffic
from localsgd.core import optimizer_wiring as wiring
from localsgd.core.attributes import is_forwarded, set_forwarded
from localsgd.core.averager import ModelAverager
from localsgd.core.companions import Companion
from localsgd.core.optimizer_wiring import GradientStage, OwnOptimizer, Rate, State, WriteDetector
from localsgd.core.protocols import (
    ArrayOptimizer,
    Averager,
    Holder,
    InnerOptimizer,
    Stateful,
    load_together,
    resized,
)
from localsgd.core.stages import Stages, closed

# The attributes that stages read, which can be replaced at any time.
_PARTS = frozenset({"optim", "averager", "gradients", "rate", "survival", "along"})


class PostLocalSGDOptimizer:
    """Wraps an optimizer so that workers average their models when due.

    It takes an optimizer of ``localsgd.optim``, or your own with ``step`` and ``param_groups``:

    >>> import numpy as np
    >>> from localsgd import PeriodicModelAverager, PostLocalSGDOptimizer
    >>> class SGD:
    ...     def __init__(self, params):
    ...         self.param_groups = [{"params": params}]
    ...
    ...     def step(self, grads):
    ...         for param, grad in zip(self.param_groups[0]["params"], grads):
    ...             param -= 0.5 * grad
    >>> w = np.zeros(2)
    >>> optimizer = PostLocalSGDOptimizer(SGD([w]), PeriodicModelAverager(period=4))
    >>> for _ in range(3):
    ...     optimizer.step([w - 8.0])
    >>> w, optimizer.state_dict()
    (array([7., 7.]), {'step': 3})

    Attributes and methods that only your optimizer has can be used through the wrapper, as in
    ``optimizer.lr = 0.01``.

    Attributes:
        optim: the inner optimizer.
        averager: the averager; its ``step`` counts the steps.
        gradients: averages gradients; None if each worker uses its own after the warm-up.
        buffers: arrays that are averaged but not trained, or None.
        rate: the learning rate as a function of the step, or None if the program sets it. Can be
            replaced at any time.
        survival: repeats rounds in which a worker is lost; None lets errors through.
        along: what rounds average in addition to the parameters.
    """

    optim: InnerOptimizer
    averager: Any
    gradients: GradientStage | None
    rate: Rate | None
    survival: Holder | None
    along: Sequence[Companion]
    buffers: Buffers | None = None
    _stages: Stages
    _on_close: list[Callable[[], object]]
    # Only if the program has written the optimizer, for plain arrays.
    _own_optimizer: OwnOptimizer | None = None
    # Only if a write to the weights could do harm.
    _writes: WriteDetector | None = None
    _forwards_attributes = True

    def __init__(
        self,
        optim: InnerOptimizer | Sequence[InnerOptimizer] | ArrayOptimizer,
        averager: Averager,
        *,
        gradients: GradientStage | None = None,
        state: State = "local",
        buffers: Buffers | None = None,
        rate: Rate | None = None,
    ) -> None:
        """Collective with an averager of ``localsgd.averagers``.

        Args:
            optim: takes the local steps; or a list of optimizers with different parameters.
            averager: averages after them. Options need one of ``localsgd.averagers``.
            gradients: averages gradients before a step, until the averager's warm-up ends or
                longer. It must have the averager's workers. Without it, each step of the warm-up
                averages the gradients too, or with your own optimizer the parameters.
            state: what each round and flush does to the optimizer's state. "local" keeps each
                worker's, "mean" averages it (and continues with the largest step count), "reset"
                clears it. A dictionary has a schedule for each entry that is averaged, as in
                ``{"exp_avg": every(48), "exp_avg_sq": every(96)}`` with a round every 16 steps.
            buffers: arrays to average with the parameters, each by its rule.
            rate: sets the learning rate of every step; see ``localsgd.lr``.

        Raises:
            TypeError: if an argument lacks a member that is needed.
            ValueError: for an optimizer that does not support ``state``, or a gradient stage with
                other workers than the averager's.
            MismatchError: on every rank, if options differ or those of another rank are invalid.
        """
        self._set_up(wiring.checked_optimizer(optim, gradients), averager, Stages)
        self.gradients = gradients
        self.buffers = buffers
        self.rate = rate
        wiring.attach_options(self, state)

    def _set_up(self, optim: Any, averager: object, stages: type[Stages]) -> None:
        """Makes this a wrapper without options."""
        if not isinstance(averager, Averager):
            raise TypeError(
                f"averager must have step and average_parameters(params), got {averager!r}"
            )
        vars(self).update(_stages=stages(self, {}), _on_close=[], buffers=None, _own_optimizer=None)
        vars(self)["_writes"] = None
        vars(self).update(dict.fromkeys(_PARTS), optim=optim, averager=averager, along=())

    @property
    def _core(self) -> ModelAverager | None:
        """The averager of ``localsgd.averagers``; None if the program has its own."""
        return self.averager if isinstance(self.averager, ModelAverager) else None

    def _core_for(self, option: str) -> ModelAverager:
        """As ``_core``; raises TypeError if the program has its own, without this option."""
        core = self._core
        if core is None:
            raise TypeError(
                f"{option} must have an averager of localsgd.averagers, got {self.averager!r}"
            )
        return core

    def _params_for_averager(self) -> tuple[Callable[[], Any], object]:
        """A function that returns the parameters, and what steps may pass instead, or None."""
        if self._own_optimizer is not None:
            return self._own_optimizer.params(self.optim, self._core)
        return partial(getattr, self.optim, "arenas"), None

    def _has_begun(self) -> bool:
        return self._core is None or self._core.rule.begun

    def _reset_state(self) -> None:
        self.optim.reset_state()  # type: ignore[attr-defined]

    @property
    def comm(self) -> Communicator:
        """The workers."""
        return self._core_for("comm").comm

    @property
    def steps(self) -> int:
        """The number of steps so far, including those of a loaded checkpoint."""
        step: int = self.averager.step
        return step

    @property
    def rounds(self) -> int:
        """The number of rounds so far."""
        return self._core_for("rounds").rounds

    @property
    def traffic(self) -> Traffic:
        """The bytes and seconds of this worker's rounds so far."""
        return self._core_for("traffic").traffic

    @property
    def worker(self) -> int:
        """This worker's rank; in asynchronous training a unique number, also if it has joined."""
        return self._core_for("worker").rule.role()[0]

    @property
    def leads(self) -> bool:
        """Whether this worker should do what only one does, such as writing the model."""
        return self._core_for("leads").rule.role()[1]

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The inner optimizer's groups, the same list."""
        return self.optim.param_groups

    @property
    def state(self) -> Any:
        """The inner optimizer's state, the same object."""
        return self.optim.state

    def step(self, /, *args: Any, **kwargs: Any) -> Any:
        """Takes one local step, and averages gradients before it and parameters after it if due.

        Collective if something is averaged. Call it as ``step(closure=None, *, micro_batches=1)``:
        ``closure`` computes the loss and the gradients first, and ``micro_batches`` is how many
        gradients were added up; the step uses their mean. With ``localsgd.optim``, the gradients
        are zero afterwards. With your own optimizer of plain arrays, it takes the arguments of that
        ``step`` instead.

        Returns:
            The result of the inner optimizer's step, which is the closure's loss.

        Raises:
            TypeError, ValueError: for an invalid hyperparameter; the gradients are unchanged.
            MismatchError, RankFailure: if an average fails. If it was one of gradients, the step
                was not taken; if it was the round, the step was taken but not counted.
        """
        calls = self._stages.calls
        result = calls.step(*args, **kwargs)
        calls.count()
        return result

    # For ``help``, and for libraries that look for ``closure``.
    vars(step)["__signature__"] = signature(lambda self, closure=None, *, micro_batches=1: None)

    def skip_step(self) -> None:
        """Counts a step without using this worker's gradient, for example after an overflow.

        Call it instead of ``step`` on the affected worker. Its gradient and the samples recorded
        for it are discarded. If gradients are averaged in this step, the worker uses the mean of
        the others, so all stay equal. If all workers skip, or if each uses its own gradient,
        parameters do not change. A worker of several ranks skips the step if one of them does.

        In PyTorch, ``backward()`` averages the gradients, so a worker that skips a synchronous step
        must leave out that, too.
        """
        calls = self._stages.calls
        calls.skip()
        calls.count()

    def uneven(self) -> AbstractContextManager[None]:
        """Lets workers take different numbers of steps; afterwards all have the same parameters.

            with training.uneven():
                for batch in batches:      # any number of batches, also none
                    …
                    training.step()

        Collective; all workers must be at the same step. A worker that is done keeps taking part in
        the others' averages without contributing, and waits for each at most until the group's
        deadline. Use ``rate`` for learning rates that change, since such a worker also takes steps
        with averaged gradients.

        Raises:
            TypeError: for an averager that is not one of ``localsgd.averagers``.
            ValueError: if entered twice, or together with ``Survival``.
            MismatchError: on every rank, if ranks are at different steps, or those with data do
                different things; on the others, if an exception ends the block on one rank.
            RankFailure: on the others, if a rank fails before all are done.
        """
        return wiring.uneven(self)

    def flush(self) -> None:
        """Averages now, as before evaluating or saving, without counting a step. Collective.

        Raises:
            TypeError: if the averager cannot.
            ValueError: if your own optimizer trains other arrays than those of its groups.
        """
        if not hasattr(self.averager, "flush"):
            raise TypeError(f"averager must have flush(params), got {self.averager!r}")
        self._stages.calls.flush()

    def mean(self) -> dict[Any, Any]:
        """The mean of the workers' parameters, for evaluation; it changes nothing. Collective.

        Returns:
            An array for the name of every parameter; with torch, a tensor for every one trained.
        """
        self._core_for("mean()")
        mean: dict[Any, Any] = self._stages.calls.mean()
        return mean

    def close(self) -> None:
        """Flushes, and ends the training and its threads. Collective.

        You can still save it. ``with training:`` calls this at its end; after an exception it does
        not flush, since the other workers may be elsewhere.
        """
        try:
            self.flush()
        finally:
            self._close()

    def _close(self) -> None:
        """Ends the work in the background; not collective."""
        if "closed" not in self._stages.attached and self._core is not None:
            self._core.rule.close()
        self._stages.attach("closed", closed)
        while self._on_close:
            self._on_close.pop()()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *error: object) -> None:
        if kind is None:
            self.close()
        else:
            self._close()

    def metrics(self, prefix: str = "localsgd/") -> dict[str, float]:
        """This worker's figures of communication so far, for a logger. Not collective.

            wandb.log(training.metrics(), step=training.steps)

        Returns:
            ``rounds``; ``sent_bytes`` to other hosts and ``host_bytes`` within this one;
            ``comm_s``, of which ``waited_s`` was spent waiting for other workers; and for a method
            with ``spread=``, the last ``distance`` of this worker from the mean before a round.
        """
        found = wiring.metrics_of(self._core_for("metrics()"))
        return {prefix + name: value for name, value in found.items()}

    def restart(self) -> None:
        """Continues from parameters that the program has replaced, as by its best ones. Collective.

        A training notices by itself if its whole model is replaced. If only a part is, an outer
        optimizer would count the difference as progress. Outer momentum and running rounds are
        discarded; the step count and the inner optimizer's state stay.

        Raises:
            ValueError: in asynchronous training.
        """
        core = self._core_for("restart()")
        calls = self._stages.calls

        def begin_again() -> None:
            if core.rule.keeps_arrays:
                core.reset()
            calls.begin()

        calls.hold(begin_again)
        if self._writes is not None:
            self._writes.reset()

    def zero_grad(self) -> None:
        """Sets the gradients to zero; with ``localsgd.optim``, ``step`` does that itself."""
        self.optim.zero_grad()

    def add_param_group(self, param_group: Mapping[str, Any]) -> None:
        """Adds parameters to train and average. Collective, as in the inner optimizer."""
        # A loaded state belongs to the former parameters.
        self._follow_parameters()
        self._stages.calls.hold(lambda: self.optim.add_param_group(param_group))
        self._follow_parameters()

    def _follow_parameters(self) -> None:
        """A training that has not begun may still get its first values, so it does not begin."""
        if self._core is not None and self._core.rule.trained.has_started:
            self._stages.calls.begin()

    def state_dict(self) -> dict[str, Any]:
        """The inner optimizer's state dict, with the step counter as ``"step"``.

        ``"averager"`` and ``"buffers"`` have the state dicts of these, if there are any.
        With your own optimizer of plain arrays, ``"averager"`` is left out if the step suffices to
        resume. Its entries with these three names are saved as ``"optimizer.step"`` and so on.
        """
        core = self._core
        own = self._own_optimizer
        # A signal handler may call this during a step.
        with nullcontext() if core is None else core.rule.policy.unadjusted():
            inner = self.optim.state_dict() if own is None else own.state_of(self.optim)
        state = {**inner, "step": self.averager.step}
        is_needed = own is None or core is None or own.needs_state_of(core)
        if is_needed and isinstance(self.averager, Stateful):
            state["averager"] = self.averager.state_dict()
            if self._writes is not None:
                state["averager"].update(self._writes.notes())
        if self.buffers is not None:
            state["buffers"] = self.buffers.state_dict()
        return state

    def resized_state(self, saved: SavedStates) -> dict[str, Any]:
        """This rank's state, from one saved with another number or layout of ranks. Collective.

        The inner optimizer gets the state of one of the saved ranks.
        """
        averager = self._core or self.averager
        return resized(saved, {"": self.optim, "averager": averager, "buffers": self.buffers})

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a ``state_dict`` of this class or of an inner optimizer.

        Collective with an averager of ``localsgd.averagers``: all ranks load, at the same step.

        Warns:
            UserWarning: if there is no step counter; it is then 0, and the warm-up runs again.

        Raises:
            TypeError, ValueError: if it does not fit, or has no step for ``rate``; then nothing has
                changed on any rank.
            MismatchError: on every rank, if steps differ or another rank's does not fit.
        """
        own = self._own_optimizer
        parts: dict[str, Stateful] = {"": self.optim if own is None else own.loader_of(self.optim)}
        if self.buffers is not None:
            parts["buffers"] = self.buffers
        comm = NON_MEMBER if self._core is None else self._core.comm
        state = from_npz(state_dict, keeps_arrays=True)
        hold = self._stages.calls.hold
        load_together(comm, state, self.averager, parts, hold, has_rate=self.rate is not None)
        if self._writes is not None:
            self._writes.resume(state.get("averager", {}))

    def __getstate__(self) -> dict[str, Any]:
        """A copy builds its own calls, since these refer to the parts of the original."""
        return {**vars(self), "_stages": {**self._stages.attached}, "_on_close": []}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _stages=Stages(self, state["_stages"]))

    if not TYPE_CHECKING:
        # Hidden from type checkers, which would otherwise accept any misspelled attribute.

        def __getattr__(self, name: str) -> Any:
            if is_forwarded(self, name):
                return getattr(self.optim, name)
            return super().__getattribute__(name)

        def __setattr__(self, name: str, value: Any) -> None:
            if name in _PARTS:
                self._stages.set_part(name, value)
            elif not set_forwarded(self, name, value):
                super().__setattr__(name, value)

    def __repr__(self) -> str:
        return (
            f"{type(self).__name__}({self.optim!r}, {self.averager!r}, step={self.averager.step})"
        )
