"""``Scales``: makes the workers' ``GradScaler``s equal, before their gradients are averaged again.

In local steps each scaler follows its own overflows. A mean of gradients with different scales
would be wrong on every worker.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import ref

from torch.amp.grad_scaler import GradScaler

from localsgd.checks import calling_object
from localsgd.comm import Communicator


def require_equal_scales(comm: Communicator) -> None:
    """Raises ValueError if the scalers that are taking this step differ in scale. Collective."""
    scaler = calling_object(GradScaler)
    own = scaler.get_scale() if scaler is not None and scaler.is_enabled() else None
    scales = [*filter(None, comm.collect_ranks(own, label="the scales of the first step"))]
    if len({*scales}) > 1:
        raise ValueError(
            "GradScaler must have the same scale on all workers, since their gradients are "
            f"averaged, got {min(scales):g} and {max(scales):g}: pass the same init_scale, and if "
            "the program loads the scaler's state, do that on every host"
        )


class Scales:
    """Knows the scaler that takes the steps of one optimizer."""

    _scaler: Callable[[], GradScaler | None] = staticmethod(lambda: None)

    def find_scaler(self) -> None:
        """Call it in a step that a scaler takes, which does not pass itself."""
        if (scaler := calling_object(GradScaler)) is not None:
            self._scaler = ref(scaler)

    def make_equal(self, comm: Communicator, *, in_step: bool) -> None:
        """Gives all scalers the smallest scale. Collective.

        Args:
            in_step: whether the scaler is taking a step. It may still need its scale for other
                optimizers, and then updates it by its own overflows; so it changes after that.
        """
        scaler = self._scaler()
        own = None if scaler is None else scaler.get_scale()
        scale = min(filter(None, comm.collect_ranks(own, label="scales")), default=None)
        if scaler is None:
            return

        def set_scale() -> None:
            scaler.load_state_dict({**scaler.state_dict(), "scale": scale, "_growth_tracker": 0})

        def update_once(*arguments: Any, **options: Any) -> None:
            del scaler.update
            scaler.update(*arguments, **options)
            set_scale()

        if in_step:
            vars(scaler)["update"] = update_once
        else:
            set_scale()
