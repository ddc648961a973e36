"""``PostLocalSGDOptimizer``: takes a local step, then averages if that is due.

The wrapper has no state of its own. Parameter groups and optimizer state are those of the inner
optimizer, and the step count is the averager's. ``localsgd.torch`` derives its class from this one.

Source: torch.distributed.optim.PostLocalSGDOptimizer (PyTorch 2.13), with the same members and
state dict.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any

from localsgd.arrays import Buffers
from localsgd.arrays.resizing import SavedStates
from localsgd.checks import checked_count, from_npz
from localsgd.comm import NON_MEMBER, Communicator, Traffic
from localsgd.core.attributes import Shared, is_forwarded, set_forwarded
from localsgd.core.companions import Companion
from localsgd.core.options.gradient_stage import GradientStage, divide
from localsgd.core.options.metrics import metrics_of
from localsgd.core.options.optimizer_state import State, companions
from localsgd.core.options.several_optimizers import as_one, has_plain_arrays, optimizers_in
from localsgd.core.own_optimizer import ArraySynchronizer, passing_arguments
from localsgd.core.protocols import (
    ArrayOptimizer,
    Averager,
    Holder,
    InnerOptimizer,
    load_together,
    resized,
    trained_by,
)
from localsgd.core.refusals.inner_steps import watch_inner_steps
from localsgd.core.synchronizer import Synchronizer
from localsgd.lr import Rate, begin_rate

if TYPE_CHECKING:
    from typing_extensions import Self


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

    optim: Shared[InnerOptimizer] = Shared()
    averager: Shared[Any] = Shared()
    gradients: Shared[GradientStage | None] = Shared()
    rate: Shared[Rate | None] = Shared()
    survival: Shared[Holder | None] = Shared()
    along: Shared[Sequence[Companion]] = Shared()
    buffers: Buffers | None = None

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
        is_plain = has_plain_arrays(optim)
        if is_plain and gradients is not None:
            raise TypeError(
                "gradients= needs an optimizer of localsgd.optim, got a "
                f"{type(optim).__name__}: leave it out, and the warm-up averages parameters; or "
                "call localsgd.average_parameters(gradients, averager.comm) in each of its steps"
            )
        inner: Any = optim if is_plain else as_one(optim)
        if not isinstance(averager, Averager):
            raise TypeError(
                f"averager must have step and average_parameters(params), got {averager!r}"
            )
        self._sync = sync = (ArraySynchronizer if is_plain else Synchronizer)(inner, averager)
        self.gradients, self.buffers, self.rate = gradients, buffers, rate
        has_options = any(option is not None for option in (gradients, buffers, rate))
        if has_options or state != "local" or sync.core is not None:
            core = sync.core_for("options")
            *others, last = optimizers_in(inner)
            along = [
                it for each in others for it in companions(core, each, state, None, None, None)
            ]
            self.along = along + companions(core, last, state, gradients, buffers, rate)
            core.rule.check_companions(self.along)
            if rate is not None:
                begin_rate(inner.param_groups)
            if core.rule.has_joined:
                sync.begin()
        watch_inner_steps(sync)

    @property
    def comm(self) -> Communicator:
        """The workers."""
        return self._sync.core_for("comm").comm

    @property
    def steps(self) -> int:
        """The number of steps so far, including those of a loaded checkpoint."""
        return self._sync.averager.step

    @property
    def rounds(self) -> int:
        """The number of rounds so far."""
        return self._sync.core_for("rounds").rounds

    @property
    def traffic(self) -> Traffic:
        """The bytes and seconds of this worker's rounds so far."""
        return self._sync.core_for("traffic").traffic

    @property
    def worker(self) -> int:
        """This worker's rank; in asynchronous training a unique number, also if it has joined."""
        return self._sync.core_for("worker").rule.role()[0]

    @property
    def leads(self) -> bool:
        """Whether this worker should do what only one does, such as writing the model."""
        return self._sync.core_for("leads").rule.role()[1]

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The inner optimizer's groups, the same list."""
        return self.optim.param_groups

    @property
    def state(self) -> Any:
        """The inner optimizer's state, the same object."""
        return self.optim.state

    @passing_arguments
    def step(
        self, closure: Callable[[], float] | None = None, *, micro_batches: int = 1
    ) -> float | None:
        """Takes one local step, and averages gradients before it and parameters after it if due.

        Collective if something is averaged. Afterwards the gradients are zero. With your own
        optimizer of plain arrays, it takes the arguments of that ``step`` and returns its result.

        Args:
            closure: computes the loss and the gradients first.
            micro_batches: how many gradients were added up; the step uses their mean.

        Returns:
            What ``closure`` returned.

        Raises:
            TypeError, ValueError: for an invalid hyperparameter; the gradients are unchanged.
            MismatchError, RankFailure: if an average fails. If it was one of gradients, the step
                was not taken; if it was the round, the step was taken but not counted.
        """
        sync, loss = self._sync, None
        skips = sync.prepare_step(skips=False)
        if not skips and sync.gradients is None and micro_batches == 1 and not sync.is_warming_up:
            loss = sync.step_inner(closure)
            sync.announce("step")
        else:
            count = checked_count("micro_batches", micro_batches, at_least=1)
            loss = None if closure is None or skips else closure()
            sync.announce_checked(skips=skips)
            for subset in trained_by(sync.optim) if count > 1 else ():
                divide(subset, count)
            sync.step_averaged(skip=skips)
        sync.count_step()
        return loss

    def skip_step(self) -> None:
        """Counts a step without using this worker's gradient, for example after an overflow.

        Call it instead of ``step`` on the affected worker. Its gradient and the samples recorded
        for it are discarded. If gradients are averaged in this step, the worker uses the mean of
        the others, so all stay equal. If all workers skip, or if each uses its own gradient,
        parameters do not change. A worker of several ranks skips the step if one of them does.
        """
        self._sync.prepare_step(skips=True)
        self._sync.announce_checked(skips=True)
        self._sync.step_averaged(skip=True)
        self._sync.count_step()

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
        return self._sync.uneven()

    def flush(self) -> None:
        """Averages now, as before evaluating or saving, without counting a step. Collective.

        Raises:
            TypeError: if the averager cannot.
            ValueError: if your own optimizer has stepped without changing an array of its groups.
        """
        self._sync.flush()

    def mean(self) -> dict[Any, Any]:
        """The mean of the workers' parameters, for evaluation; it changes nothing. Collective.

        Returns:
            An array for the name of every parameter; with torch, a tensor for every one trained.
        """
        return self._sync.mean()

    def close(self) -> None:
        """Flushes, and ends the training and its threads. Collective.

        You can still save it. ``with training:`` calls this at its end; after an exception it does
        not flush, since the other workers may be elsewhere.
        """
        try:
            self.flush()
        finally:
            self._sync.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *error: object) -> None:
        if kind is None:
            self.close()
        else:
            self._sync.close()

    def metrics(self, prefix: str = "localsgd/") -> dict[str, float]:
        """This worker's figures of communication so far, for a logger. Not collective.

            wandb.log(training.metrics(), step=training.steps)

        Returns:
            ``rounds``; ``sent_bytes`` to other hosts and ``host_bytes`` within this one;
            ``comm_s``, of which ``waited_s`` was spent waiting for other workers; and for a method
            with ``spread=``, the last ``distance`` of this worker from the mean before a round.
        """
        found = metrics_of(self._sync.core_for("metrics()"))
        return {prefix + name: value for name, value in found.items()}

    def restart(self) -> None:
        """Continues from parameters that the program has replaced, as by its best ones. Collective.

        Without this call, an outer optimizer would count the difference as progress. Outer momentum
        and running rounds are discarded; the step count and the inner optimizer's state stay.

        Raises:
            ValueError: in asynchronous training.
        """
        self._sync.restart()

    def zero_grad(self) -> None:
        """Sets the gradients to zero; with ``localsgd.optim``, ``step`` does that itself."""
        self.optim.zero_grad()

    def add_param_group(self, param_group: Mapping[str, Any]) -> None:
        """Adds parameters to train and average. Collective, as in the inner optimizer."""
        # A loaded state belongs to the former parameters.
        self._sync.follow_parameters()
        self._sync.hold(lambda: self.optim.add_param_group(param_group))
        self._sync.follow_parameters()

    def state_dict(self) -> dict[str, Any]:
        """The inner optimizer's state dict, with the step counter as ``"step"``.

        ``"averager"`` and ``"buffers"`` have the state dicts of these, if there are any.
        With your own optimizer of plain arrays, ``"averager"`` is left out if the step suffices to
        resume. Its entries with these three names are saved as ``"optimizer.step"`` and so on.
        """
        state = {**self._sync.inner_state(), "step": self.averager.step}
        if self._sync.saves_averager:
            state["averager"] = self.averager.state_dict()
        if self.buffers is not None:
            state["buffers"] = self.buffers.state_dict()
        return state

    def resized_state(self, saved: SavedStates) -> dict[str, Any]:
        """This rank's state, from one saved with another number or layout of ranks. Collective.

        The inner optimizer gets the state of one of the saved ranks.
        """
        averager = self._sync.core or self.averager
        return resized(saved, {"": self.optim, "averager": averager, "buffers": self.buffers})

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a ``state_dict`` of this class or of an inner optimizer.

        Collective with an averager of ``localsgd.averagers``: all ranks load, at the same step.

        Warns:
            UserWarning: if there is no step counter; it is then 0, and the warm-up runs again.

        Raises:
            TypeError, ValueError: if it does not fit; then nothing has changed on any rank.
            MismatchError: on every rank, if steps differ or another rank's does not fit.
        """
        core, buffers = self._sync.core, {} if self.buffers is None else {"buffers": self.buffers}
        comm = NON_MEMBER if core is None else core.comm
        hold = partial(self._sync.hold, due=comm is not NON_MEMBER)
        state = from_npz(state_dict, keeps_arrays=True)
        load_together(comm, state, self.averager, {"": self._sync.inner_part, **buffers}, hold)

    if not TYPE_CHECKING:
        # Hidden from type checkers, which would otherwise accept any misspelled attribute.

        def __getattr__(self, name: str) -> Any:
            if is_forwarded(self, name):
                return getattr(self.optim, name)
            return super().__getattribute__(name)

        def __setattr__(self, name: str, value: Any) -> None:
            if not set_forwarded(self, name, value):
                super().__setattr__(name, value)

    def __repr__(self) -> str:
        return (
            f"{type(self).__name__}({self.optim!r}, {self.averager!r}, step={self.averager.step})"
        )
