"""Adam and AdamW.

Sources: Kingma and Ba, Adam (arXiv 1412.6980), Algorithm 1; Reddi et al., On the Convergence of
Adam and Beyond (arXiv 1904.09237) for ``amsgrad``; Loshchilov and Hutter, Decoupled Weight Decay
Regularization (arXiv 1711.05101), Algorithm 2; the order of operations is that of torch.optim.
"""

from __future__ import annotations

from math import sqrt
from typing import ClassVar

import numpy as np

from localsgd.comm import native
from localsgd.optim.optimizer import Block, Optimizer
from localsgd.optim.param_groups import Group, ParamsLike


class Adam(Optimizer):
    """Adam, where t is the number of the step.

        grad   = grad + weight_decay · params
        m      = beta1 · m + (1 - beta1) · grad
        v      = beta2 · v + (1 - beta2) · grad²
        params = params - lr / (1 - beta1ᵗ) · m / (√v / √(1 - beta2ᵗ) + eps)

    With ``amsgrad`` the last line uses the largest v so far. In ``state``, ``m``, ``v`` and the
    largest v are ``exp_avg``, ``exp_avg_sq`` and ``max_exp_avg_sq``. ``maximize`` negates the
    gradient first. In a subclass with ``decoupled``, the first line is ``params = (1 - lr ·
    weight_decay) · params`` instead.
    """

    decoupled: ClassVar[bool] = False
    state_keys = ("exp_avg", "exp_avg_sq", "max_exp_avg_sq")
    counts_steps = True
    means_state = True

    def __init__(
        self,
        params: ParamsLike,
        lr: float,
        *,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.0,
        amsgrad: bool = False,
        maximize: bool = False,
    ) -> None:
        super().__init__(params, locals())

    def kept(self, group: Group) -> tuple[str, ...]:
        return self.state_keys if group["amsgrad"] else self.state_keys[:2]

    def update(self, group: Group, block: Block) -> None:
        grad, scratch = block.grad, block.scratch
        mean, square = block.state["exp_avg"], block.state["exp_avg_sq"]
        beta1, beta2 = group["betas"]
        if self.decoupled:
            block.params *= 1 - group["lr"] * group["weight_decay"]
        elif group["weight_decay"]:
            grad += np.multiply(block.params, group["weight_decay"], out=scratch)
        np.subtract(grad, mean, out=scratch)
        scratch *= 1 - beta1
        mean += scratch
        square *= beta2
        grad *= grad
        grad *= 1 - beta2
        square += grad
        if group["amsgrad"]:
            largest = block.state["max_exp_avg_sq"]
            square = np.maximum(largest, square, out=largest)
        np.sqrt(square, out=scratch)
        scratch /= sqrt(1 - beta2**block.step)
        scratch += group["eps"]
        np.divide(mean, scratch, out=scratch)
        scratch *= group["lr"] / (1 - beta1**block.step)
        block.params -= scratch

    def update_long(self, group: Group, block: Block) -> bool:
        if native.kernels is None or group["amsgrad"]:
            return False
        beta1, beta2 = group["betas"]
        decay = group["weight_decay"]
        native.kernels.adam(
            block.params,
            block.grad,
            block.state["exp_avg"],
            block.state["exp_avg_sq"],
            0.0 if self.decoupled else decay,
            1 - group["lr"] * decay if self.decoupled else 1.0,
            1 - beta1,
            beta2,
            1 - beta2,
            sqrt(1 - beta2**block.step),
            group["eps"],
            group["lr"] / (1 - beta1**block.step),
        )
        return True


class AdamW(Adam):
    """Adam with decoupled weight decay.

    Works as ``Adam``, but with this first line:

        params = (1 - lr · weight_decay) · params
    """

    decoupled = True

    def __init__(
        self,
        params: ParamsLike,
        lr: float,
        *,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.01,
        amsgrad: bool = False,
        maximize: bool = False,
    ) -> None:
        Optimizer.__init__(self, params, locals())
