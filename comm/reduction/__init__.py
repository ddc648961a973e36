"""Reductions: mean, sum, max and min over the ranks, in shared or private memory."""

from .one_host import Job, Pass, Scratch, not_finite_error, scaled_weights, shifted_mean, write
from .plan import Host, ReductionPlan, Route
from .planner import AnyLayout, Plan, Planner
from .several_hosts import PassBetweenHosts
from .staging import Staging

__all__ = [
    "AnyLayout",
    "Host",
    "Job",
    "Pass",
    "PassBetweenHosts",
    "Plan",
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
