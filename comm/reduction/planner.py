"""``Planner``: chooses the plan for each reduction of a group on one host, and keeps its plans."""

from __future__ import annotations

from typing import Any

import numpy as np

from ..meeting import Header
from .one_host import BLOCK, Job
from .plan import Host, Layout, ReductionPlan, Route
from .staging import Staging

# The most bytes of a window. The blocks that an update gets depend on its limit.
_WINDOW_BYTES = 2 << 20
_WINDOW_BYTES_WITH_UPDATE = 4 << 20
_MOST_PLANS = 32


class Planner:
    """The plans of one rank; all ranks choose alike, with or without kernels."""

    def __init__(self, host: Host, staging: Staging, small_bytes: int) -> None:
        self._host = host
        self._staging = staging
        self._small_bytes = small_bytes
        self._slot_bytes = host.board.slots[0][0].size
        self._plans: dict[Layout, ReductionPlan] = {}

    def layout_of(
        self, job: Job, sizes: tuple[int, ...], dtype: np.dtype[Any], *, is_shared: bool
    ) -> Layout:
        count = sum(sizes)
        if (
            job.update is None
            and job.op is not None
            and count * dtype.itemsize <= self._small_bytes
        ):
            return Layout(Route.SMALL, sizes, dtype)
        if is_shared:
            return Layout(Route.SHARED, sizes, dtype)
        limit = _WINDOW_BYTES if job.update is None else _WINDOW_BYTES_WITH_UPDATE
        if self._staging.failure is not None:
            limit = min(limit, max(self._slot_bytes, self._staging.nbytes) // 2)
        ranks = self._host.topology.size
        length = max(1, min(BLOCK, limit // (ranks * dtype.itemsize)))
        return Layout(Route.STAGED, sizes, dtype, max(1, -(-count // (ranks * length))))

    def plan(
        self,
        call: Header,
        job: Job,
        sizes: tuple[int, ...],
        dtype: np.dtype[Any],
        *,
        is_shared: bool,
    ) -> ReductionPlan:
        """The plan for a collective that this rank is about to enter."""
        layout = self.layout_of(job, sizes, dtype, is_shared=is_shared)
        if (plan := self._plans.get(layout)) is not None:
            return plan
        nbytes = layout.block_bytes(self._host.topology.size)
        if nbytes > max(self._slot_bytes, self._staging.nbytes) and self._staging.failure is None:
            self._grow(call, nbytes)
            return self.plan(call, job, sizes, dtype, is_shared=is_shared)
        if len(self._plans) == _MOST_PLANS:
            self._plans.pop(next(iter(self._plans))).release()
        blocks = (
            self._host.board.slots if nbytes <= self._slot_bytes else [self._staging.blocks] * 2
        )
        plan = self._plans[layout] = ReductionPlan(self._host, layout, blocks)
        return plan

    def existing(self, layout: Layout) -> ReductionPlan | None:
        return self._plans.get(layout)

    def discard_plans(self) -> None:
        for plan in self._plans.values():
            plan.release()
        self._plans.clear()

    def _grow(self, call: Header, nbytes: int) -> None:
        """Only ranks that make the same call may allocate, so they enter it an additional time."""
        handshake = self._host.handshake
        handshake.enter(call)
        self.discard_plans()
        try:
            self._staging.grow(nbytes)
        except BaseException as error:
            handshake.fail(error)
            raise
        # All ranks have read the headers by now, so the plan's run can have the same number.
        handshake.sequence -= 1
