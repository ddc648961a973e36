"""``Settings`` of asynchronous training, which must be equal on all workers.

Source: Decoupled DiLoCo (arXiv 2604.21428).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, get_args

from localsgd.checks import checked_count, checked_flag, checked_number, make_fields_plain
from localsgd.core.schedules import Streaming

type How = Literal["directions", "mean"]


@dataclass(frozen=True)
class Merging:
    """How copies are merged.

    Attributes:
        how: "mean" uses the weighted mean. "directions" averages directions and norms of each
            tensor separately (``DirectionalAverager``), as in the paper. Use it only with large
            batches: the result is as long as the copies' changes, including their noise.
        plain: parameters for which the mean is used in any case; embeddings in the paper.
        farthest: a copy is excluded if its delta is more than this many times longer than the
            median of the others. Workers with fewer steps are compared as if they had taken as
            many. Checked if there are at least three copies; None never excludes any.
    """

    how: How = "mean"
    plain: Sequence[str] = ()
    farthest: float | None = 100.0

    def __post_init__(self) -> None:
        """
        Raises:
            TypeError, ValueError: for an invalid value.
        """
        make_fields_plain(self)
        if self.how not in get_args(How.__value__):
            raise ValueError(
                f"merging must be one of {', '.join(get_args(How.__value__))}, got {self.how!r}"
            )
        if isinstance(self.plain, str) or not all(isinstance(name, str) for name in self.plain):
            raise TypeError(f"plain must be names of parameters, got {self.plain!r}")
        if self.farthest is not None:
            checked_number("farthest", self.farthest, at_least=1.0)


@dataclass(frozen=True)
class Quorum:
    """How many workers a merge needs, and how long it waits for more.

        grace = margin · max(0, delay · step - (quorum + sync))        at most ``longest_s``

    Here ``step`` is the time of a local step, ``quorum`` the time from the first copy to the
    quorum, and ``sync`` the time of the last merge. So the wait uses a share of the time in which
    ``delay`` steps hide a merge.

    Attributes:
        needed: the number of workers; None means more than half of them.
        margin: the share of that time, in [0, 1); 0 does not wait.
        longest_s: the maximum wait in seconds.
    """

    needed: int | None = None
    margin: float = 0.9
    longest_s: float = 1.0

    def __post_init__(self) -> None:
        """
        Raises:
            TypeError, ValueError: for a number out of its range.
        """
        make_fields_plain(self)
        if self.needed is not None:
            checked_count("quorum", self.needed, at_least=1)
        checked_number("margin", self.margin, below=1.0)
        checked_number("longest_s", self.longest_s)

    def of(self, size: int) -> int:
        """The number of workers needed out of ``size``.

        Raises:
            ValueError: if more are needed than there are.
        """
        needed = size // 2 + 1 if self.needed is None else self.needed
        if needed > size:
            raise ValueError(f"quorum must be at most the {size} workers, got {needed}")
        return needed

    def grace_s(self, delay: int, step_s: float, quorum_s: float, sync_s: float) -> float:
        """The wait after the quorum in seconds, by the formula above."""
        hidden_s = max(0.0, delay * step_s - (quorum_s + sync_s))
        return min(self.margin * hidden_s, self.longest_s)


@dataclass(frozen=True)
class Settings:
    """The arguments of ``DecoupledAverager``, where they are explained."""

    streaming: Streaming
    quorum: Quorum
    merging: Merging
    mixing: float | None
    staleness: int | None
    on_time: bool
    # Not compared in a replay, since it does not change the result.
    lost_after_s: float = field(default=60.0, repr=False)

    def __post_init__(self) -> None:
        """
        Raises:
            TypeError, ValueError: for an argument out of its range.
        """
        make_fields_plain(self)
        for name, kind in (("quorum", Quorum), ("merging", Merging)):
            if not isinstance(getattr(self, name), kind):
                raise TypeError(f"{name} must be a {kind.__name__}, got {getattr(self, name)!r}")
        if self.mixing is not None and checked_number("mixing", self.mixing) > 1:
            raise ValueError(f"mixing must be at most 1, got {self.mixing}")
        if self.staleness is not None:
            checked_count("staleness", self.staleness, at_least=1)
        checked_flag("on_time", self.on_time)
        checked_number("lost_after_s", self.lost_after_s, at_least=0.1)
