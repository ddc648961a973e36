"""Reductions: mean, sum, max and min over the ranks, in shared or private memory."""

from .one_host import Job, Pass, Scratch, not_finite_error, scaled_weights, shifted_mean, write
from .plan import Host, ReductionPlan, Route
from .planner import Planner
from .several_hosts import PassBetweenHosts
from .staging import Staging

__all__ = [
    "Host",
    "Job",
    "Pass",
    "PassBetweenHosts",
    "Planner",
    "ReductionPlan",
    "Route",
    "Scratch",
    "Staging",
    "not_finite_error",
    "scaled_weights",
    "shifted_mean",
    "write",
]
