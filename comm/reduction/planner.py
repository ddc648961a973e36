"""``Planner``: chooses the plan for each reduction of a group, and keeps its plans."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from ..communicator import Array
from ..meeting import SMALL_BYTES, Header
from .leader_plan import LeaderPlan
from .long_plan import LongPlan
from .network import NetworkLayout, Pattern, network_layout
from .one_host import BLOCK, Job
from .plan import Host, Layout, ReductionPlan, Route
from .short_plan import ShortPlan
from .staging import Staging

# The most bytes of a window. The blocks that an update gets depend on its limit.
_WINDOW_BYTES = 2 << 20
_WINDOW_BYTES_WITH_UPDATE = 4 << 20
_MOST_PLANS = 32

type AnyLayout = Layout | NetworkLayout
type Plan = ReductionPlan | ShortPlan | LeaderPlan | LongPlan


class Planner:
    """The plans of one rank; all ranks choose alike, with or without kernels.

    Attributes:
        plans: those that can run now.
    """

    def __init__(self, host: Host, staging: Staging) -> None:
        self._host = host
        self._staging = staging
        self._slot_bytes = host.board.slots[0][0].size
        self.plans: dict[AnyLayout, Plan] = {}

    def layout_of(
        self, job: Job, sizes: tuple[int, ...], dtype: np.dtype[Any], *, is_shared: bool
    ) -> AnyLayout:
        """Between hosts, the job must have no codec."""
        host = self._host
        block_limit = None
        if self._staging.failure is not None:
            block_limit = max(self._slot_bytes, self._staging.nbytes)
        if len(host.topology.hosts) > 1:
            return network_layout(
                host, job, sizes, dtype, is_shared=is_shared, block_limit=block_limit
            )
        count = sum(sizes)
        if job.update is None and job.op is not None and count * dtype.itemsize <= host.small_bytes:
            return Layout(Route.SMALL, sizes, dtype)
        if is_shared:
            return Layout(Route.SHARED, sizes, dtype)
        limit = _WINDOW_BYTES if job.update is None else _WINDOW_BYTES_WITH_UPDATE
        if block_limit is not None:
            limit = min(limit, block_limit // 2)
        ranks = host.topology.size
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
    ) -> Plan:
        """The plan for a collective that this rank is about to enter."""
        layout = self.layout_of(job, sizes, dtype, is_shared=is_shared)
        if (plan := self.plans.get(layout)) is not None:
            return plan
        host = self._host
        nbytes = layout.block_bytes(host.topology.size)
        if nbytes > max(self._slot_bytes, self._staging.nbytes) and self._staging.failure is None:
            self._grow_before(call, nbytes)
            return self.plan(call, job, sizes, dtype, is_shared=is_shared)
        if len(self.plans) == _MOST_PLANS:
            del self.plans[next(iter(self.plans))]
        blocks = host.board.slots if nbytes <= self._slot_bytes else [self._staging.blocks] * 2
        if isinstance(layout, Layout):
            plan = ReductionPlan(host, layout, blocks)
        elif layout.pattern is Pattern.LEADERS:
            plan = LeaderPlan(host, layout, blocks)
        else:
            plan = (ShortPlan if layout.route is Route.SMALL else LongPlan)(host, layout, blocks)
        self.plans[layout] = plan
        return plan

    def staging_blocks(self, nbytes: int, dtype: np.dtype[Any]) -> Sequence[Array]:
        """Blocks for a collective that all ranks have entered; small ones if none can be shared."""
        staging = self._staging
        if nbytes > staging.nbytes and staging.failure is None:
            self._grow(nbytes)
        if staging.nbytes >= max(1, min(nbytes, SMALL_BYTES)):
            return [block.view(dtype) for block in staging.blocks]
        # The board's memory for small collectives, which this collective does not use.
        sequence = self._host.handshake.sequence
        return self._host.board.data(sequence, dtype, SMALL_BYTES // dtype.itemsize)

    def _grow(self, nbytes: int) -> None:
        self.plans.clear()
        self._staging.grow(nbytes)

    def _grow_before(self, call: Header, nbytes: int) -> None:
        """Only ranks that make the same call may share memory, so they enter it once more."""
        if not self._staging.is_shared:
            self._grow(nbytes)
            return
        handshake = self._host.handshake
        handshake.enter(call)
        try:
            self._grow(nbytes)
        except BaseException as error:
            handshake.fail(error)
            raise
        # All ranks have read the headers by now, so the plan's run can have the same number.
        handshake.sequence -= 1
