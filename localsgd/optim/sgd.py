"""Stochastic gradient descent with momentum, dampening, Nesterov momentum and weight decay.

Source: torch.optim.SGD. The momentum buffer starts as the first gradient, without dampening.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from localsgd.comm import native
from localsgd.optim.optimizer import Block, Optimizer
from localsgd.optim.param_groups import Group, ParamsLike


class SGD(Optimizer):
    """Stochastic gradient descent.

        grad   = grad + weight_decay · params
        buffer = momentum · buffer + (1 - dampening) · grad    (in the first step: grad)
        params = params - lr · buffer                          (Nesterov: grad + momentum · buffer)

    Without momentum the last line uses the gradient instead of the buffer. ``maximize``
    negates the gradient first.
    """

    state_keys = ("momentum_buffer",)
    means_state = True

    def __init__(
        self,
        params: ParamsLike,
        lr: float,
        *,
        momentum: float = 0.0,
        dampening: float = 0.0,
        weight_decay: float = 0.0,
        nesterov: bool = False,
        maximize: bool = False,
    ) -> None:
        super().__init__(params, locals())

    def checked(self, group: Mapping[str, Any]) -> dict[str, Any]:
        checked = super().checked(group)
        if checked["nesterov"] and (not checked["momentum"] or checked["dampening"]):
            raise ValueError(
                "nesterov must have momentum above 0 and dampening 0, got momentum "
                f"{checked['momentum']} and dampening {checked['dampening']}"
            )
        return checked

    def kept(self, group: Group) -> tuple[str, ...]:
        return self.state_keys if group["momentum"] else ()

    def update(self, group: Group, block: Block) -> None:
        params, direction, scratch = block.params, block.grad, block.scratch
        if group["weight_decay"]:
            direction += np.multiply(params, group["weight_decay"], out=scratch)
        if group["momentum"]:
            buffer = block.state["momentum_buffer"]
            if "momentum_buffer" in block.fresh:
                buffer[...] = direction
            else:
                buffer *= group["momentum"]
                kept = 1 - group["dampening"]
                buffer += direction if kept == 1 else np.multiply(direction, kept, out=scratch)
            if group["nesterov"]:
                direction += np.multiply(buffer, group["momentum"], out=scratch)
            else:
                direction = buffer
        params -= np.multiply(direction, group["lr"], out=scratch)

    def update_long(self, group: Group, block: Block) -> bool:
        if native.kernels is None:
            return False
        native.kernels.sgd(
            block.params,
            block.grad,
            block.state["momentum_buffer"] if group["momentum"] else None,
            group["lr"],
            group["momentum"],
            1 - group["dampening"],
            group["weight_decay"],
            group["nesterov"],
            "momentum_buffer" in block.fresh,
        )
        return True
