"""Tells the user why a setting was chosen."""

from __future__ import annotations

from localsgd.auto.efficiency import efficiency
from localsgd.auto.inner import changes_in_words
from localsgd.auto.rule import best_gradients, best_local, wait_s
from localsgd.auto.setting import Setting
from localsgd.auto.stages import Findings
from localsgd.comm.units import seconds_in_words


def comparison(chosen: Setting, findings: Findings) -> str:
    """The time and the progress of a step, with the best gradients and with local steps."""
    costs = findings.costs
    trainee = findings.trainee

    def step_with(setting: Setting) -> str:
        is_timed = setting.period is None and setting.bits in costs.waits
        seconds = seconds_in_words(costs.step_s + wait_s(setting, costs, trainee))
        share = efficiency(setting, trainee.workers)
        return f"{'takes' if is_timed else 'should take'} {seconds} for about {share:.0%}"

    gradients = best_gradients(costs, trainee, findings.waiting) if chosen.period else chosen
    kind = f"gradients in {gradients.bits} bits" if gradients.bits else "exact gradients"
    text = f"with {kind}, a step {step_with(gradients)} of DDP's progress"
    if trainee.synchronous:
        return text
    local = chosen if chosen.period else best_local(costs, trainee, findings.waiting)
    text += f"; a local step {step_with(local)}"
    if trainee.untested:
        text += f". Local steps are untested with {trainee.untested}"
    if not chosen.period:
        return text
    remedy = "To keep your training as it is, pass synchronous=True" * trainee.has_gradients
    return f"{text}. {changes_in_words(chosen)}{remedy}".rstrip()
