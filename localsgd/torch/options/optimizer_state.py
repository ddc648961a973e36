"""What rounds do with the state of torch optimizers: keep it, average it, or reset it.

This can apply to all of the state, or to some keys with their own schedules. Optimizers whose state
has no meaningful mean, such as Rprop, are refused for averaging.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.optim import (
    SGD,
    Adadelta,
    Adagrad,
    Adam,
    Adamax,
    AdamW,
    Optimizer,
    RAdam,
    RMSprop,
)

from localsgd.arrays import weight_of_finite
from localsgd.checks import agreed_among
from localsgd.comm import NON_MEMBER
from localsgd.comm.communicator import Array, Communicator
from localsgd.core.averager import ModelAverager
from localsgd.core.companions import Companion
from localsgd.core.options.optimizer_state import (
    MeanState,
    State,
    check_policy,
    lines_of_policy,
    may_reset,
    state_companions,
)
from localsgd.torch.device import (
    Download,
    Link,
    agreed_weights,
    all_finite,
    hand_back,
    link_for,
    pin,
    upload,
)
from localsgd.torch.device.forms import Form
from localsgd.torch.distributed import outside_modes
from localsgd.torch.model import ModuleBuffers, local_of
from localsgd.torch.selecting import names_in

Group = dict[str, Any]


def _adams(group: Group) -> tuple[str, ...]:
    largest = ("max_exp_avg_sq",) if group["amsgrad"] else ()
    return ("exp_avg", "exp_avg_sq", *largest)


def _rmsprops(group: Group) -> tuple[str, ...]:
    momentum = ("momentum_buffer",) if group["momentum"] else ()
    mean = ("grad_avg",) if group["centered"] else ()
    return ("square_avg", *momentum, *mean)


# For each optimizer whose state can be averaged: its tensors with the shape of the parameter.
_KEPT: Mapping[type[Optimizer], Callable[[Group], tuple[str, ...]]] = {
    SGD: lambda group: ("momentum_buffer",) if group["momentum"] else (),
    Adam: _adams,
    AdamW: _adams,
    RAdam: lambda _: ("exp_avg", "exp_avg_sq"),
    Adamax: lambda _: ("exp_avg", "exp_inf"),
    Adagrad: lambda _: ("sum",),
    Adadelta: lambda _: ("square_avg", "acc_delta"),
    RMSprop: _rmsprops,
}


def _schedule_frees(group: Group) -> tuple[str, ...]:
    return ("z", "exp_avg_sq") if "betas" in group else ("z",)


def is_schedule_free(optim: Optimizer) -> bool:
    """Whether it trains other parameters than those to evaluate, and switches between them."""
    return hasattr(optim, "train") and hasattr(optim, "eval")


def _kept(optim: Optimizer, group: Group) -> tuple[str, ...]:
    """The entries of the state that are averaged, which have the shape of the parameter."""
    return _schedule_frees(group) if is_schedule_free(optim) else _KEPT[type(optim)](group)


class ParamState:
    """One entry of a parameter's state in a torch optimizer, such as ``exp_avg``."""

    def __init__(
        self,
        optim: Optimizer,
        group: Group,
        name: str,
        param: Tensor,
        key: str,
        memory: dict[tuple[Tensor, str], Array],
    ) -> None:
        """
        Args:
            memory: the arrays for the state in rounds, shape ``(n,)``, by parameter and key.
                Missing ones are added, in private memory.
        """
        self._optim, self._group, self._param, self._key = optim, group, param, key
        self.form, self.place = Form.of(local_of(param)), (param, key)
        self.name = f"{type(optim).__name__} ({key}) of parameter {name!r}"
        self._memory = memory

    @property
    def size(self) -> int:
        """The number of elements of its array."""
        return int(np.prod(self.form.array_shape))

    @property
    def steps(self) -> int:
        return int(self._state.get("step", 0))

    @steps.setter
    def steps(self, steps: int) -> None:
        if isinstance(self._optim, SGD) or is_schedule_free(self._optim):
            return
        found = self._state.get("step")
        if not isinstance(found, Tensor) or found.is_inference():
            wide = torch.get_default_dtype() == torch.float64
            on_device = self._group.get("capturable") or self._group.get("fused")
            found = self._state["step"] = torch.zeros(
                (),
                dtype=torch.float64 if wide else torch.float32,
                device=self._param.device if on_device else "cpu",
            )
        found.fill_(steps)

    @property
    def exists(self) -> bool:
        return isinstance(self._state.get(self._key), Tensor)

    def make(self) -> None:
        # All keys, since torch's optimizers create either all or none.
        for key in _kept(self._optim, self._group):
            if not isinstance(self._state.get(key), Tensor):
                if key == "z":
                    hand_back()  # it starts from the parameter as the round has left it
                value = self._param.detach() if key == "z" else torch.zeros_like(self._param)
                self._state[key] = value.clone().requires_grad_(False)

    def buffers(self) -> Sequence[Array]:
        """The state's shared memory, to and from which ``TorchState`` copies the values."""
        return [self._array]

    def copies(self) -> list[tuple[Tensor, Tensor]]:
        """The state with its shared memory, if it exists."""
        if not self.exists:
            return []
        host = self.form.tensor(self._array.reshape(self.form.array_shape))
        return [(local_of(self._state[self._key]).data, host)]

    @property
    def tensors(self) -> tuple[Tensor, Tensor]:
        """This rank's part of the state, which must exist, and that of its parameter."""
        return local_of(self._state[self._key]), local_of(self._param)

    @property
    def _array(self) -> Array:
        if self.place not in self._memory:
            self._memory[self.place] = np.zeros(self.size, self.form.array_dtype)
        return self._memory[self.place]

    @property
    def _state(self) -> dict[str, Any]:
        state: dict[str, Any] = self._optim.state[self._param]
        return state


class TorchState(MeanState):
    """``MeanState`` for a torch optimizer, including groups that are added later."""

    # Defaults for objects that earlier versions have pickled.
    _flats: Sequence[Array] = ()
    _download = Download()
    # From ``ready`` until ``join``, if the state is averaged on the devices.
    _link: Link | None = None

    def __init__(self, optim: Optimizer, comm: Communicator, key: str | None = None) -> None:
        """Allocates shared memory for the state. Collective.

        Args:
            key: the only entry of the state that is averaged; None means all.
        """
        super().__init__(self._parts_now)
        self._optim, self._key = optim, key
        self._memory: dict[tuple[Tensor, str], Array] = {}
        # One allocation per dtype, since each is shared with all workers of a host.
        by_dtype: dict[np.dtype[Any], list[ParamState]] = {}
        for part in self._parts_now():
            by_dtype.setdefault(part.form.array_dtype, []).append(part)
        for dtype, parts in by_dtype.items():
            flat, begin = comm.allocate(sum(part.size for part in parts), dtype), 0
            self._flats = [*self._flats, flat]
            for part in parts:
                self._memory[part.place] = flat[begin : begin + part.size]
                begin += part.size

    @property
    def words(self) -> str:
        part = "" if self._key is None else f" ({self._key})"
        return f"mean state of {type(self._optim).__name__}{part}"

    @property
    def nbytes(self) -> int:
        """The size of what ``join`` averages."""
        return sum(part.size * part.form.array_dtype.itemsize for part in self._parts_now())

    def ready(self, group: Communicator, weight: float | None) -> None:
        """Also starts the copies from devices, so that the wait for the parameters covers them."""
        super().ready(group, weight)
        params = (param for of in self._optim.param_groups for param in of["params"])
        self._link = link_for(group, params)
        if self._link is not None:
            return
        copies = [pair for part in self._averaged() for pair in part.copies()]
        for device in {tensor.device for tensor, _ in copies}:
            for flat in self._flats:
                pin(flat, device)
        self._download = Download(copies)

    def join(self, group: Communicator, weight: float | None) -> None:
        link, self._link = self._link, None
        if link is None:
            self._join_on_host(group, weight)
        else:
            self._join_on_devices(group, weight, link)
        for removed in self._memory.keys() - {part.place for part in self._parts_now()}:
            del self._memory[removed]

    def __getstate__(self) -> dict[str, Any]:
        """Without the link that a failed round may have left."""
        return {**vars(self), "_link": None}

    def _join_on_devices(self, group: Communicator, weight: float | None, link: Link) -> None:
        for part, steps in self._joining:
            part.make()
            part.steps = steps
        pairs = [part.tensors for part in self._averaged()]
        is_finite = weight == 0 or all_finite(state for state, _ in pairs)
        weight = weight_of_finite(group, weight, is_finite, "optimizer state")
        if self._joining:
            link.average_tensors(pairs, agreed_weights(group, weight, label="state"))

    def _join_on_host(self, group: Communicator, weight: float | None) -> None:
        averaged = self._averaged()
        missing = [part for part in averaged if not part.exists]
        for part in missing:
            part.make()
        Download(pair for part in missing for pair in part.copies()).wait()
        self._download.wait()
        super().join(group, weight)
        upload(pair for part in averaged for pair in part.copies())

    def _averaged(self) -> list[ParamState]:
        """The parts that any worker has in this round."""
        return [cast(ParamState, part) for part, _ in self._joining]

    def _parts_now(self) -> list[ParamState]:
        return [
            ParamState(self._optim, group, name, param, key, self._memory)
            for index, group in enumerate(self._optim.param_groups)
            for name, param in zip(names_in(index, group), group["params"], strict=True)
            for key in _kept(self._optim, group)
            if self._key in (None, key)
        ]


def reset_state(optim: Optimizer) -> None:
    """Resets an optimizer's state, as before its first step."""
    if type(optim) in _KEPT and optim.defaults.get("capturable"):
        # A captured graph has the addresses of these tensors, which all start as zeros.
        for state in optim.state.values():
            for tensor in state.values():
                tensor.detach().zero_()
        return
    if not isinstance(optim, Adagrad):
        optim.state.clear()
        return
    # Adagrad is the only optimizer that creates its state in its constructor.
    for group in optim.param_groups:
        for param in group["params"]:
            optim.state[param]["sum"].fill_(group["initial_accumulator_value"])
            optim.state[param]["step"].zero_()


@outside_modes()
def companions(
    optim: Optimizer, averager: ModelAverager, state: State, buffers: ModuleBuffers | None
) -> list[Companion]:
    """The optimizer state and buffers that rounds average. Collective.

    With "local", this is a part of the state of schedule-free optimizers.

    Raises:
        TypeError, ValueError, MismatchError: as ``PostLocalSGDOptimizer``.
    """
    comm, is_free = averager.comm, is_schedule_free(optim)

    def averaged() -> set[str]:
        if not is_free and type(optim) not in _KEPT:
            kinds = ", ".join(kind.__name__ for kind in _KEPT)
            raise ValueError(
                f"state='mean' needs an optimizer whose state can be averaged ({kinds}), got "
                f"{type(optim).__name__}: use 'local' or 'reset'"
            )
        return {key for group in optim.param_groups for key in _kept(optim, group)}

    def prepare() -> list[str]:
        check_policy(state, averaged)
        may_reset(state, averager.rule.guard)
        # The direct rounds of AutoSGD have an outer step that only takes the mean.
        setting = getattr(getattr(averager.rule, "plan", None), "setting", None)
        is_plain = setting is not None and not setting.outer_momentum
        if is_free and averager.outer is not None and not is_plain:
            raise ValueError(
                "a schedule-free optimizer must have rounds that take the mean, as LocalSGD's, got "
                f"{type(optim).__name__} with outer optimizer {averager.outer!r}"
            )
        if not isinstance(buffers, ModuleBuffers | None):
            raise TypeError(f"buffers must be adopt(model).buffers, got {buffers!r}")
        rules = None if buffers is None else buffers.rules
        return [*lines_of_policy(state), f"buffers={rules!r}"]

    agreed_among(comm, "options", prepare, lambda lines: lines, by_part=True)
    if comm is NON_MEMBER:
        return []
    mean = partial(TorchState, optim, comm)
    along = state_companions(state, mean, partial(reset_state, optim))
    if state == "local" and is_free:
        along = [mean("z")]
    return along if buffers is None else [*along, buffers]
