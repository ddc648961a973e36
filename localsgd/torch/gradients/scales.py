"""``Scales``: makes the workers' ``GradScaler``s equal, before their gradients are averaged again.

In local steps each scaler follows its own overflows. A mean of gradients with different scales
would be wrong on every worker.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from typing import Any
from weakref import ref

from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from localsgd.checks import calling_object
from localsgd.comm import Communicator
from localsgd.comm.support.log import log
from localsgd.comm.support.patches import Feature


def begin_with_equal_scales(comm: Communicator, step: int) -> None:
    """Makes the scalers equal that are taking a first step, as after a resume. Collective.

    If their scales differ, the mean of the gradients is wrong, so the step counts as an overflow.

    Raises:
        ValueError: if they differ in a new training.
    """
    scaler = calling_object(GradScaler)
    state = {} if scaler is None else scaler.state_dict()
    own = [state["scale"], state["_growth_tracker"]] if state else None
    found = [*filter(None, comm.collect_ranks(own, label="the scales of the first step"))]
    if all(it == found[0] for it in found):
        return
    least, most = min(found)[0], max(found)[0]
    if not step and not any(clean_steps for _, clean_steps in found):
        raise ValueError(
            "GradScaler must have the same scale on all workers, since their gradients are "
            f"averaged, got {least:g} and {most:g}: pass the same init_scale, and if the program "
            "loads the scaler's state, do that on every host"
        )
    scales = Scales()
    scales.find_scaler()
    scales.make_equal(comm, in_step=True)
    if least != most:
        found_inf = getattr(calling_object(Optimizer), "found_inf", None)
        if isinstance(found_inf, Tensor):
            found_inf.fill_(1)
        if comm.rank == 0:
            log.warning(
                f"workers that average their gradients have GradScalers with scales from {least:g} "
                f"to {most:g}, so they skip this step, and continue with {least:g}"
            )


_EQUAL_SCALES = Feature(
    "making GradScalers equal",
    lost="workers with a GradScaler cannot average their gradients",
    is_required=True,
    overrides={"torch.amp.grad_scaler:GradScaler": ["update"]},
    attributes={
        "torch.amp.grad_scaler:GradScaler": ["_growth_tracker", "_step_supports_amp_scaling"]
    },
)
_check_once = cache(_EQUAL_SCALES.use)


class Scales:
    """Knows the scaler that takes the steps of one optimizer."""

    _scaler: Callable[[], GradScaler | None] = staticmethod(lambda: None)

    def find_scaler(self) -> None:
        """Call it in a step that a scaler takes, which does not pass itself."""
        if (scaler := calling_object(GradScaler)) is not None:
            _check_once()
            self._scaler = ref(scaler)

    @property
    def has_scaler(self) -> bool:
        return self._scaler() is not None

    def state(self) -> dict[str, Any] | None:
        scaler = self._scaler()
        return None if scaler is None else scaler.state_dict()

    def continue_from(self, state: Mapping[str, Any], *, has_overflow: bool) -> None:
        """Gives the scaler the state that one with this state has after its ``update``."""
        scaler = self._scaler()
        assert scaler is not None
        scale = state["scale"]
        clean_steps = state["_growth_tracker"] + 1
        if has_overflow:
            scale *= state["backoff_factor"]
            clean_steps = 0
        elif clean_steps == state["growth_interval"]:
            scale *= state["growth_factor"]
            clean_steps = 0
        scaler.load_state_dict({**state, "scale": scale, "_growth_tracker": clean_steps})

    def differ(self, comm: Communicator) -> bool:
        """Whether the scalers have different scales, or will raise them at different steps."""
        scaler = self._scaler()
        state = {} if scaler is None else scaler.state_dict()
        found = comm.collect_ranks([state.get("scale"), state.get("_growth_tracker")])
        if len({scale is None for scale, _ in found}) > 1:
            raise ValueError(
                "all workers or none must use a GradScaler, since their gradients are averaged: "
                "enable it on all of them, which also works with bfloat16 and float32"
            )
        return any(it != found[0] for it in found)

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
