"""``Participation``: only some workers, drawn again for every round, contribute to it.

Source: McMahan et al., federated averaging (arXiv 1602.05629), Algorithm 1.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np

from localsgd.checks import checked_count, checked_number, make_fields_plain
from localsgd.comm import NON_MEMBER
from localsgd.comm.communicator import Communicator


@dataclass(frozen=True)
class Participation:
    """A random sample of the workers for every round, the same on all ranks.

    The other workers get the result but do not contribute, whether they have trained or not. To
    save their steps, a worker can ask before a round with ``ModelAverager.gives_after``.

    Pass ``share`` or ``count``, as in ``Participation(share=0.5)`` or ``Participation(count=4)``.

    Attributes:
        share: the fraction of the workers, above 0 and at most 1, rounded to at least one worker.
        seed: for the random choice.
        count: the number of workers, at least 1.
    """

    share: float | None = None
    seed: int = 0
    count: int | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        make_fields_plain(self)
        checked_count("seed", self.seed, at_least=0)
        if (self.share is None) == (self.count is None):
            raise TypeError(
                f"pass one of share and count, got share={self.share} and count={self.count}"
            )
        if self.share is None:
            checked_count("count", self.count, at_least=1)
        elif 0 < checked_number("share", self.share) <= 1:
            object.__setattr__(self, "share", float(self.share))
        else:
            raise ValueError(
                f"share must be above 0 and at most 1, got {self.share}: for a number of workers, "
                "pass count="
            )

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        # In pickles of 0.10.0, an integer share is a count.
        if isinstance(self.share, int):
            vars(self).update(share=None, count=self.share)

    def __repr__(self) -> str:
        amount = f"share={self.share!r}" if self.count is None else f"count={self.count!r}"
        return f"{type(self).__qualname__}({amount}, seed={self.seed!r})"

    def members(self, size: int, step: int) -> list[int]:
        """The workers that contribute after this step, sorted; all if too few are left."""
        count = self.count
        if self.share is not None:
            count = max(1, round(self.share * size))
        # Use raw words: numpy promises the same ones in all versions.
        words = np.random.Philox(key=[self.seed, step]).random_raw(size)
        return sorted(np.argsort(words, kind="stable")[:count].tolist())


def checked_participation(given: Participation | None, comm: Communicator) -> Participation | None:
    """Returns a participation after checking it, also for more workers than there are."""
    if given is not None and not isinstance(given, Participation):
        raise TypeError(f"participation must be a Participation, got {given!r}")
    is_known = comm is not NON_MEMBER and not comm.joining
    if given is not None and is_known and (given.count or 0) > comm.size:
        raise ValueError(f"count must be at most the {comm.size} workers, got {given.count}")
    return given
