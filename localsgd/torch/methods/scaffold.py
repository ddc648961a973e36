"""SCAFFOLD for PyTorch.

Control variates are in the optimizer's state, on the device of each parameter, so all kinds of
checkpoints include them. ``localsgd`` updates them on the host.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD

from localsgd.arrays.resizing import SavedStates
from localsgd.checks import checked_number
from localsgd.comm.communicator import Array, Communicator
from localsgd.methods import scaffold
from localsgd.methods.control_variates import Controlled, check_plain
from localsgd.torch.device import Place, to_device, to_host
from localsgd.torch.distributed import outside_modes
from localsgd.torch.methods.method import Method
from localsgd.torch.model import on_host, place_of, sharded_like, with_padding

_CONTROL, _SUM = "control", "sum_of_rates"


class ControlledTensors(Controlled):
    """``Controlled`` for ``torch.optim.SGD``.

    A ``GradScaler`` unscales the gradients before the step. A missing gradient counts as 0, since
    the control variate still moves the parameter; sparse gradients are converted to dense ones.
    """

    @property
    def defaults(self) -> Any:
        return self._optim.defaults

    def checked_groups(self) -> object:
        if not isinstance(self._optim, SGD):
            raise TypeError(
                f"SCAFFOLD must have a torch.optim.SGD, got a {type(self._optim).__name__}"
            )
        check_plain(self.param_groups)
        return self.param_groups

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        self.checked_groups()
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        with self._corrected():
            self._optim.step()
        return loss

    def state_dict(self) -> dict[str, Any]:
        """The optimizer's state dict, with control variates and the sum of learning rates.

        The sum is in the first group, since torch.distributed.checkpoint saves only state and
        groups.
        """
        state = self._optim.state_dict()
        first, *others = state["param_groups"]
        return {**state, "param_groups": [{**first, _SUM: self.sum_of_rates}, *others]}

    def resized_state(self, saved: SavedStates) -> dict[str, Any]:
        """The state of one rank that saved it, with control variates reset to zero."""
        state = dict(saved.own)
        if not saved.same_size:
            of_params = state["state"].items()
            state["state"] = {key: {name: 0 * of[name] for name in of} for key, of in of_params}
            first, *others = state["param_groups"]
            state["param_groups"] = [{**first, _SUM: 0.0}, *others]
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        groups = [dict(group) for group in state_dict["param_groups"]]
        # That of a plain optimizer has neither.
        if not groups or (_SUM not in groups[0] and "averager" in state_dict):
            raise ValueError(
                f"SCAFFOLD's state dict must have {_SUM!r} in its first group, got {groups[:1]}"
            )
        sum_of_rates = checked_number(f"a saved {_SUM}", groups[0].pop(_SUM, 0.0))
        self._check_shapes(state_dict)
        self._optim.load_state_dict({**state_dict, "param_groups": groups})
        self.sum_of_rates = sum_of_rates

    def center(self, comm: Communicator) -> None:
        """Frozen parameters are in no round, so their control variates start again."""
        super().center(comm)
        for param in self.state.keys() - self._trained():
            self.state[param].pop(_CONTROL, None)

    def params(self) -> Sequence[Array]:
        return self._arrays(on_host([param for param, _ in self._placed()]))

    def controls(self) -> Sequence[Array]:
        controls = [with_padding(self._control(param), param) for param, _ in self._placed()]
        return self._arrays(to_host(controls))

    def replace_controls(self, controls: Sequence[Array]) -> None:
        placed = self._placed()
        values = [place.form.tensor(it) for (_, place), it in zip(placed, controls, strict=True)]
        moved = to_device(values, [param.device for param, _ in placed])
        for (param, _), own in zip(placed, moved, strict=True):
            self.state[param][_CONTROL] = sharded_like(param, own)

    def _arrays(self, tensors: Sequence[Tensor]) -> list[Array]:
        """Tensors of the host, one for each parameter, as its arena has them."""
        return [at.form.array(it) for (_, at), it in zip(self._placed(), tensors, strict=True)]

    @contextmanager
    def _corrected(self) -> Iterator[None]:
        """Corrects the gradients, and restores them at the end."""
        params = self._trained()
        own = [param.grad for param in params]
        try:
            if params:
                self._correct(params)
            yield
        finally:
            for param, grad in zip(params, own, strict=True):
                param.grad = grad

    @outside_modes()
    def _correct(self, params: Sequence[Tensor]) -> None:
        dense = [
            torch.zeros_like(param) if param.grad is None else param.grad.to_dense()
            for param in params
        ]
        corrected = torch._foreach_sub(dense, [self._control(param) for param in params])
        for param, grad in zip(params, corrected, strict=True):
            param.grad = grad

    def _control(self, param: Tensor) -> Tensor:
        state: dict[str, Tensor] = self.state[param]
        if _CONTROL not in state:
            state[_CONTROL] = torch.zeros_like(param, requires_grad=False)
        return state[_CONTROL]

    def _trained(self) -> list[Tensor]:
        """The parameters that steps change; tied parameters only once."""
        found: dict[int, Tensor] = {}
        for param in chain.from_iterable(group["params"] for group in self.param_groups):
            if param.requires_grad or param.grad is not None:
                place = place_of(param)
                found.setdefault(id(param if place is None else place), param)
        return list(found.values())

    def _placed(self) -> list[tuple[Tensor, Place]]:
        pairs = ((param, place_of(param)) for param in self._trained())
        return [(param, place) for param, place in pairs if place is not None]

    def _check_shapes(self, state_dict: Mapping[str, Any]) -> None:
        groups = state_dict["param_groups"]
        keys = chain.from_iterable(group["params"] for group in groups)
        params = chain.from_iterable(group["params"] for group in self.param_groups)
        # If lengths differ, torch raises the error.
        for key, param in zip(keys, params, strict=False):
            control = state_dict["state"].get(key, {}).get(_CONTROL)
            if control is not None and control.shape != param.shape:
                raise ValueError(
                    f"a saved control variate must have shape {tuple(param.shape)}, got "
                    f"{tuple(control.shape)}"
                )


class SCAFFOLD(scaffold.SCAFFOLD, Method):
    """Local SGD with control variates, for workers whose data differ; like ``localsgd.SCAFFOLD``.

    It needs a plain ``torch.optim.SGD``. A step needs memory for a second set of gradients, and
    leaves the gradients unchanged.
    """

    _controlled_by = ControlledTensors
