"""``Discards``: asks the other workers whether gradients that look skipped really are.

Under DDP, a decision that depends on the gradients is the same on all workers. In local steps it is
not, and a worker that discards its gradients instead of calling ``step`` falls behind the others.
It must count that step. But if all workers discard theirs, as after a pass that makes a batch
adversarial, they still agree, and nothing may be counted. So the worker asks the others.
"""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor

from localsgd.comm import Communicator
from localsgd.comm.groups.unanimous import is_unanimous
from localsgd.torch.tuning.skips import Skips

# A worker waits this long for an answer, and until one that is so many times slower has caught up.
_TIMEOUT_S, _MOST_SLOWDOWN = 10.0, 4


class Discards:
    """Follows the calls of ``zero_grad`` and ``step`` of one optimizer."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._skips = Skips()
        # When the workers last had reason to be at the same step, and the steps since then.
        self._since_s, self._steps_since = 0.0, 0

    def record_pass(self) -> None:
        self._skips.record_pass()

    def record_step(self, *, is_skipped: bool = False) -> None:
        """Records a step that is about to be counted."""
        if not self._steps_since:
            self._since_s = self._comm.now()
        self._skips.record_step(is_skipped=is_skipped)
        self._steps_since += 1

    def record_discard(self, params: Iterable[Tensor]) -> bool:
        """Records that their gradients are discarded; returns whether that may be a skip."""
        return self._skips.record_discard(params)

    def is_common(self, step: int, period: int) -> bool:
        """Whether all workers discard gradients after this step; all that do get the same answer.

        Args:
            period: the most steps by which another worker can be behind.
        """
        share, self._steps_since = period / max(period, self._steps_since), 0
        timeout_s = _TIMEOUT_S + _MOST_SLOWDOWN * share * (self._comm.now() - self._since_s)
        return is_unanimous(self._comm, step, label="discard", timeout_s=timeout_s)
