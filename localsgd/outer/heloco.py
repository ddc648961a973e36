"""HeLoCo: an outer optimizer for changes that arrive late.

Source: Al Asif et al., HeLoCo (arXiv 2606.00271), with the defaults of the authors' code.
"""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from localsgd.checks import checked_number
from localsgd.comm.communicator import Array
from localsgd.outer.outer_optimizer import Block, WithRate


class HeLoCo(WithRate):
    """Rotates late changes towards the outer momentum, and then takes a step with momentum.

    In asynchronous training, other workers may have changed the parameters since a worker started
    from them. Its change may then point in a wrong direction. For each parameter:

    c        = cosine between delta and buffer
    trust    = |delta| / (|delta| + 3 |buffer|)
    c >= 0.2:     delta stays
    0 <= c < 0.2: delta turns towards buffer, by the share trust (1 - c), and keeps its length
    c < 0:        delta loses the share -c trust / 2 of its part opposite to buffer

    buffer = momentum · buffer + (1 - momentum) · delta
    anchor = anchor - lr · (delta + momentum · buffer)
    """

    state_keys = ("momentum_buffer",)
    by_parameter: ClassVar[bool] = True

    def __init__(self, lr: float = 0.7, *, momentum: float = 0.9) -> None:
        """
        Args:
            lr: the step size, at least 0; you can change it between rounds, on all ranks alike.
            momentum: in [0, 1).
        """
        self.lr = checked_number("lr", lr)
        self.momentum = checked_number("momentum", momentum, below=1.0)

    def update(self, block: Block) -> None:
        buffer = block.state["momentum_buffer"]
        delta = corrected(block.delta, buffer)
        buffer *= self.momentum
        buffer += (1 - self.momentum) * delta
        block.mean[...] = block.anchor - self.lr * (delta + self.momentum * buffer)

    def __repr__(self) -> str:
        return f"outer.HeLoCo(lr={self.lr}, momentum={self.momentum})"


def corrected(delta: Array, buffer: Array) -> Array:
    """The delta of one parameter as ``HeLoCo`` uses it; both have shape ``(n,)``."""
    length, reach = (float(np.linalg.norm(values.astype(np.float64))) for values in (delta, buffer))
    if not length or not reach:
        return delta
    cosine = float(np.dot(delta.astype(np.float64), buffer)) / (length * reach)
    trust = length / (length + 3 * reach)
    if cosine >= 0.2:
        return delta
    if cosine < 0:
        damped: Array = delta + buffer * (0.5 * cosine * cosine * trust * length / reach)
        return damped
    share = (1 - cosine) * trust
    turned: Array = delta * ((1 - share) / length) + buffer * (share / reach)
    return turned * (length / float(np.linalg.norm(turned.astype(np.float64))))
