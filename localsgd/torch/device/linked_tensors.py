"""``LinkedTensors``: parameters whose rounds stay on their devices, also with an outer step."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import ExitStack
from typing import Any

from localsgd.arrays import Arena
from localsgd.comm.communicator import Communicator
from localsgd.comm.reduction import not_finite_error
from localsgd.torch.device.access import Slot, hand_back
from localsgd.torch.device.flat import changing
from localsgd.torch.device.mean import Link, agreed_weights, all_finite
from localsgd.torch.device.outer_state import has_formula, outer_step
from localsgd.torch.device.tensors import Tensors


class LinkedTensors(Tensors):
    """Parameters on a device that has a link to those of the other workers."""

    def __init__(
        self, arena: Arena, slots: Mapping[str, Slot], model: Collection[Slot], link: Link
    ) -> None:
        super().__init__(arena, slots, model)
        self._link = link

    def not_finite(self) -> tuple[int, int]:
        return (0, 0) if self._is_finite() else super().not_finite()

    def average(
        self,
        group: Communicator,
        *,
        weight: float | None = None,
        update: Any = None,
        finite: bool = False,
        **options: Any,
    ) -> None:
        """Like the mean of ``Communicator.allreduce``; on the host if it needs more than that."""
        with group.as_one():
            if not self._averaged_here(group, weight, update, finite, options):
                group.allreduce(
                    self.flat, "mean", weight=weight, update=update, finite=finite, **options
                )

    def _averaged_here(
        self,
        group: Communicator,
        weight: float | None,
        update: Any,
        finite: bool,
        options: Mapping[str, Any],
    ) -> bool:
        """False if the host must average, which also reports values that are not finite."""
        if (
            options.get("codec")
            or options.get("mix")
            or not (update is None or has_formula(update))
        ):
            return False
        weights = agreed_weights(group, weight, finite=finite, **options)
        # An outer step cannot be repeated on the host.
        if update and finite and not all(group.collect_ranks(weight == 0 or self._is_finite())):
            return False
        hand_back()
        with ExitStack() as stack:
            slots = [self._slots[name] for name in self.names]
            flats = [stack.enter_context(changing(slot.memory, slot.host)) for slot in slots]
            step = outer_step(update, flats[0].device) if update else None
            is_finite = self._link.average(flats, weights, finite=finite, step=step)
        if update and not is_finite:
            raise not_finite_error([(0, 0)] * group.size)
        # Elements that are equal on all workers by now do not change in another mean.
        return is_finite

    def _is_finite(self) -> bool:
        hand_back()
        return all_finite(slot.memory for slot in self._slots.values())
