"""The control variates of SCAFFOLD: how a worker's gradient differs from the mean gradient of all.

With c_i the worker's control variate, c their mean, and K steps of rate eta from x to y_i:

    y_i   = y_i - eta (g_i - c_i + c)
    c_i   = c_i - c + (x - y_i) / (K eta)         c = mean of c_i         x = mean of y_i

Only d_i = c_i - c is needed, and neither x nor c is sent. The means of both rows differ by
mean(d_i) = 0, so with y the mean of all y_i:

    d_i = d_i + (y - y_i) / (K eta)

K eta is the sum of the learning rates since the last round. A step that a worker skips counts as
one with gradient d_i, so that the sum is the same on all workers and the mean of d_i stays 0.

Source: Karimireddy et al., SCAFFOLD (arXiv 1910.06378), option II with all workers and a server
rate of 1.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from localsgd.comm.communicator import Array, Communicator
from localsgd.core.averager import ModelAverager
from localsgd.core.options.gradient_stage import warmup_of


class Controlled(ABC):
    """Plain SGD whose gradients are corrected by control variates, which rounds update.

    Attributes:
        sum_of_rates: the sum of the learning rates of the local steps since the last round.
    """

    def __init__(self, optim: Any) -> None:
        self.sum_of_rates = 0.0
        self._optim = optim
        self._before: list[Array] = []

    @abstractmethod
    def checked_groups(self) -> object:
        """
        Raises:
            TypeError: for another optimizer than SGD.
            ValueError: if it is not plain, or has more than one learning rate.
        """

    @abstractmethod
    def params(self) -> Sequence[Array]:
        """The parameters, in the memory that rounds change."""

    @abstractmethod
    def controls(self) -> Sequence[Array]:
        """The control variates, in the shapes of ``params``."""

    @abstractmethod
    def replace_controls(self, controls: Sequence[Array]) -> None:
        """Uses these arrays, in the shapes of ``params``, as control variates."""

    @property
    def param_groups(self) -> Any:
        return self._optim.param_groups

    @param_groups.setter
    def param_groups(self, groups: list[dict[str, Any]]) -> None:
        self._optim.param_groups = groups

    @property
    def state(self) -> Any:
        return self._optim.state

    def zero_grad(self, **options: bool) -> None:
        self._optim.zero_grad(**options)

    def add_param_group(self, param_group: Mapping[str, Any]) -> None:
        self._optim.add_param_group(param_group)

    def __repr__(self) -> str:
        return repr(self._optim)

    def count(self, averager: ModelAverager) -> None:
        """Adds the learning rate of the next step, if it is a local one.

        During a warm-up, gradients are averaged, so there is nothing to learn.
        """
        if averager.step >= warmup_of(averager):
            self.sum_of_rates += float(self.param_groups[0]["lr"])

    def center(self, comm: Communicator) -> None:
        """Makes the mean of the control variates 0 again after the workers changed. Collective.

        Rounds keep this mean, so any other would be added to every gradient from now on.
        """
        centered = []
        for control in self.controls():
            mean = control.copy()
            comm.allreduce(mean.reshape(-1), "mean", label="control variates")
            centered.append(np.subtract(control, mean, out=mean))
        self.replace_controls(centered)

    @property
    def words(self) -> str:
        return f"control variates after a sum of rates of {self.sum_of_rates!r}"

    def ready(self, group: Communicator, weight: float | None) -> None:
        """Saves the parameters before the round.

        Raises:
            ValueError: if workers have weights, for which the mean of the variates would not be 0.
            MismatchError: on every rank, if some have.
        """
        if weight is not None:
            # Tells the others, which may have no weights and expect another call.
            group.collect(weight)
            raise ValueError(
                f"workers must have equal weights with SCAFFOLD, got {weight}: do not call "
                "record_samples(), and let all take equally many steps with equal batches"
            )
        self._before = [values.copy() for values in self.params()]

    def join(self, group: Communicator, weight: float | None) -> None:
        learned, self._before = self._before, []
        if not self.sum_of_rates:
            return
        for control, values, after in zip(self.controls(), learned, self.params(), strict=True):
            # Reuses the memory of the saved parameters for the variate.
            np.subtract(after, values, out=values)
            values /= values.dtype.type(self.sum_of_rates)
            values += control
        self.replace_controls(learned)
        self.sum_of_rates = 0.0


def check_plain(groups: Sequence[Mapping[str, Any]]) -> None:
    """Raises ValueError unless these are groups of SGD for which the formula holds.

    With momentum or several learning rates, parameters do not move by the sum of the rates.
    ``maximize`` reverses their direction, and rounds are not differentiable.
    """
    wanted = ("momentum", "maximize", "differentiable")
    rates = {float(group["lr"]) for group in groups}
    if len(rates) > 1 or any(group.get(name) for group in groups for name in wanted):
        given = [
            {name: group[name] for name in ("lr", *wanted) if group.get(name)} for group in groups
        ]
        raise ValueError(
            "SCAFFOLD needs SGD with one learning rate, and without momentum, maximize and "
            f"differentiable, got {given}"
        )
