"""How a rank waits for others, and what it can find out about them."""

from .background import Background, Beside
from .launched import (
    is_in_pool,
    launcher,
    mark_copy,
    maybe_unconnected,
    started_by_rank,
    take_rank,
    unconnected,
    unknown_launcher,
)
from .leaving import check_all, end_copy_early, fail_all, leave_all, leave_at_exit
from .mail import CONTROL, DIRECT, GATHERED, MEAN, RELAYED, RESULT, Mail
from .patience import OnLate, Patience
from .waiter import ADVICE, Clock, Late, Missing, Monitor, Pace, UnknownRanks, Waiter

__all__ = [
    "ADVICE",
    "CONTROL",
    "DIRECT",
    "GATHERED",
    "MEAN",
    "RELAYED",
    "RESULT",
    "Background",
    "Beside",
    "Clock",
    "Late",
    "Mail",
    "Missing",
    "Monitor",
    "OnLate",
    "Pace",
    "Patience",
    "UnknownRanks",
    "Waiter",
    "check_all",
    "end_copy_early",
    "fail_all",
    "is_in_pool",
    "launcher",
    "leave_all",
    "leave_at_exit",
    "mark_copy",
    "maybe_unconnected",
    "started_by_rank",
    "take_rank",
    "unconnected",
    "unknown_launcher",
]
