"""The local settings that users get: those that the rule of ``AutoSGD`` chooses for a link."""

from __future__ import annotations

from localsgd.tuning.forecast import Costs, Trainee, best_local


def chosen(hosts, inner="adam", *, link_steps=100, latency_steps=0.1, value_bytes=4):
    """The options for a link on which an exact average takes as long as ``link_steps`` steps."""
    costs = Costs(1, link_steps, compressed_s=latency_steps, latency_s=latency_steps)
    trainee = Trainee(inner, value_bytes, workers=hosts, hosts=hosts)
    return best_local(costs, trainee, 0.1).options()
