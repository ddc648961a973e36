"""Runs what is not in out/pace yet, and rewrites its table. Needs root."""

from __future__ import annotations

from dataclasses import replace
from statistics import median

from benchmarks.pace.runs import DISTANT, ROWS, Job, Row, Run, briefly
from benchmarks.readme import publish
from benchmarks.report import Goal, Report
from localsgd.tuning import Setting, with_momentum
from localsgd.tuning.choice import MARGIN

_RUNS = 3
_SLOW_STEPS = 64
# Within 5 %, apart from the margin against switching.
_WELL = 1.05 * MARGIN


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %"


def _alternatives(chosen: Setting) -> list[Setting]:
    """The chosen setting, the fewest bits for gradients, and rounds with another period."""
    period = 8 if (chosen.period or 0) > 12 else 16
    rounds = with_momentum(Setting(period, 2, 4, period // 4, direct=True), "adam", workers=2)
    return [replace(chosen, continues=False, equalizes=False), Setting(bits=2), rounds]


def _measure(name: str, job: Job, report: Report) -> tuple[Run, list[str]]:
    """The median run of ``wrap`` and its cells; adds its goals to the report."""
    runs = sorted(map(job.chosen, range(_RUNS)), key=lambda run: run.progress)
    ours = runs[_RUNS // 2]
    given = [*map(job.given, _alternatives(ours.setting))]
    ratio = max(run.progress for run in given) / ours.progress
    trials_s = median(run.start_s for run in runs) - given[0].start_s
    where = f"{name}, {job.link}"
    report.goals += [
        Goal("computing", where, ours.late, 0.9, True, "of the time"),
        Goal("it chooses well", where, ratio, _WELL, False, "times the best given setting's time"),
        Goal("it chooses soon", where, trials_s, max(1.5, 12 * ours.bare_s), False, "s"),
    ]
    least, *_, most = sorted(round(100 * run.late) for run in runs)
    choice = [briefly(ours.setting), f"{max(0, trials_s):.1f} s", f"{ratio:.2f}"]
    return ours, [name, str(job.link), f"{_percent(ours.late)} [{least} - {most}]", *choice]


def _streaming(row: Row, period: int) -> float:
    """torchft with the longest delay that it allows, and the better number of fragments."""
    fewest = next(it for it in range(2, period + 1) if period % it == 0)
    outer = {"outer_lr": 0.7, "outer_momentum": 0.9, "alpha": 0.5}
    return max(
        row.of_peer("torchft", period, fragments=it, delay=period // it - 1, **outer)
        for it in (1, fewest)
    )


def computing() -> list[Report]:
    question = (
        "What share of the time do workers compute in the second half of a run? `wrap` has the "
        "median and the range of three runs."
    )
    report = Report("pace", question, command="make bench-pace")
    report.columns = ["parameters, step", "link", "computing", "chosen setting"]
    report.columns += ["probes and trials", "time ÷ best fixed setting"]
    question = "What share of the time do their workers compute, at two periods?"
    baselines = Report("pace_baselines", question, command=report.command)
    baselines.columns = ["parameters, step", "link", "period", "torchft's DiLoCo", "post-local SGD"]
    baselines.columns += ["limit without compression", "limit for DDP"]
    for row in ROWS:
        ours, cells = _measure(str(row), row.job(), report)
        period = ours.setting.period or 8
        peers = _streaming(row, period), row.of_peer("post-local", period)
        # DDP can send during the backward pass.
        ddp = row.step_s / max(row.step_s, row.step_s / 3 + row.sending_s)
        limits = min(1, period * row.step_s / row.sending_s), ddp
        long_period = row.period_with_bytes_of(ours.setting)
        with_equal_bytes = _streaming(row, long_period), row.of_peer("post-local", long_period)
        report.rows.append(cells)
        baselines.rows.append([*cells[:2], str(period), *map(_percent, (*peers, *limits))])
        baselines.rows.append(["", "", str(long_period), *map(_percent, with_equal_bytes), "", ""])
        if row.link.rate_mbit <= 1000:
            report.goals.append(Goal("peer", str(row), ours.late / max(peers), 1.5, True, "times"))
    with_collectives = ROWS[-1]._replace(steps=_SLOW_STEPS).job("--collectives", 3)
    others = {"the same, 3 small collectives per step": with_collectives}
    for kind in ("sft", "dpo"):
        others[f"TRL's {kind.upper()}, 0.5 s"] = Job("trl_defaults", DISTANT, _SLOW_STEPS, (kind,))
    for name, job in others.items():
        _, cells = _measure(name, job, report)
        report.rows.append(cells)
    return [report, baselines]


if __name__ == "__main__":
    publish(computing())
