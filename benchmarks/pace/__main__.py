"""Runs what is not in out/pace yet, and rewrites its table. Needs root."""

from __future__ import annotations

from benchmarks.pace.runs import DISTANT, ROWS, Row, Run, briefly, run
from benchmarks.readme import publish
from benchmarks.report import Goal, Report

_REPEATS, _TRL_STEPS = 10, 80
_FIRST_STEPS = 4


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %"


def _range(shares: list[float]) -> str:
    return f"{100 * min(shares):.0f} to {_percent(max(shares))}"


def _cells(ours: Run) -> list[str]:
    shares = f"{_percent(ours.late)} ({_percent(ours.whole)})"
    return [briefly(ours.setting), f"{ours.first_s:.1f} s", shares]


def _streaming(row: Row, period: int) -> float:
    """torchft with the longest delay that it allows, and the better number of fragments."""
    fewest = next(it for it in range(2, period + 1) if period % it == 0)
    outer = {"outer_lr": 0.7, "outer_momentum": 0.9}
    return max(
        row.of_peer("torchft", period, fragments=it, delay=period // it - 1, **outer)
        for it in (1, fewest)
    )


def computing() -> Report:
    question = (
        "What share of the time do workers compute in the second half of a run? Parentheses have "
        "the whole run of one or two minutes, with its probes. The compiled loops are on disk, as "
        "from the second job on a machine."
    )
    report = Report("pace", question, command="make bench-pace")
    report.columns = ["parameters, step", "link", "it chose", "first step", "localsgd wrap"]
    report.columns += ["torchft's DiLoCo", "torch's post-local SGD"]
    report.columns += ["limit without compression", "limit for DDP"]
    for row in ROWS:
        # It leaves the compiled loops on disk.
        row._replace(steps=_FIRST_STEPS).wrapped()
        ours, name = row.wrapped(), f"{row}, {row.link}"
        period = ours.setting.period or 8
        peers = _streaming(row, period), row.of_peer("post-local", period)
        # DDP can send during the backward pass.
        ddp = row.step_s / max(row.step_s, row.step_s / 3 + row.sending_s)
        shares = map(_percent, [*peers, min(1, period * row.step_s / row.sending_s), ddp])
        report.rows.append([str(row), str(row.link), *_cells(ours), *shares])
        report.goals.append(Goal("computing", name, ours.late, 0.9, True, "of the time"))
        report.goals.append(Goal("whole run", name, ours.whole, 0.85, True, "of the time"))
        report.goals.append(Goal("first step", name, ours.first_s, 5, False, "s"))
        report.goals.append(Goal("period", name, period, 12, False, "steps"))
        if row.link.rate_mbit <= 1000:
            report.goals.append(Goal("peer", name, ours.late / max(peers), 1.5, True, "times"))
    others = {"the same, 3 small collectives per step": ROWS[-1].wrapped("--collectives", 3)}
    for kind in ("sft", "dpo"):
        ours = others[f"TRL's {kind.upper()}, 0.5 s"] = run(
            "trl_defaults", DISTANT, _TRL_STEPS, kind
        )
        report.goals.append(Goal("computing", kind, ours.late, 0.9, True, "of the time"))
    report.rows += [[name, str(DISTANT), *_cells(it), *[""] * 4] for name, it in others.items()]
    runs = [ROWS[0].wrapped(number=it) for it in range(_REPEATS)]
    periods = [it.setting.period or 1 for it in runs]
    report.goals.append(Goal("spread", "periods", max(periods) / min(periods), 1.5, False, "times"))
    late = _range([it.late for it in runs])
    whole = _range([it.whole for it in runs])
    corrections = max(it.settings for it in runs) - 1
    report.goals.append(Goal("corrections", "first row", corrections, 1, False, "times"))
    report.notes.append(
        f"{_REPEATS} runs of the first row ended with a period of at most {max(periods)}, "
        f"and computed for {late} ({whole})."
    )
    return report


if __name__ == "__main__":
    publish([computing()])
