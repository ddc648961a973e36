"""The weights of the workers in a flush, which averages even if none has taken a step."""

from __future__ import annotations

from localsgd.comm.communicator import Communicator


def flush_weight(comm: Communicator, weight: float | None, label: str) -> float | None:
    """This worker's weight, or None for equal weights if all are 0. Collective."""
    has_any = weight is not None and any(comm.collect_ranks(weight > 0, label=label))
    return weight if has_any else None
