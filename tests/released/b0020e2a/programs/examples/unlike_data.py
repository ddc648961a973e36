"""Shows that local SGD misses the optimum if workers have unlike data, and SCAFFOLD does not.

    python examples/unlike_data.py

Worker i has the loss a_i (x - b_i)² / 2, so the optimum of all is Σ a_i b_i / Σ a_i. In H steps at
the rate r, a worker covers the share w_i = 1 - (1 - r a_i)^H of the way to b_i. So local SGD ends
at Σ w_i b_i / Σ w_i, which tends to the plain mean of the b_i as the period H grows.

The workers are threads, and there is no noise.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import NamedTuple

import numpy as np

from localsgd import SCAFFOLD, Arena, Communicator, LocalSGD, Schedule, optim, run_threads, when

CURVATURES = np.array([0.5, 1.0, 2.0, 4.0])
OPTIMA = np.array([-3.0, -1.0, 1.0, 3.0])
OPTIMUM = float(np.average(OPTIMA, weights=CURVATURES))
RATE = 0.05
STEPS = 640
PERIODS = (1, 2, 4, 8, 16)


class Run(NamedTuple):
    """For each round: its step, the common x after it, and the spread one step before it."""

    steps: list[int]
    values: list[float]
    spreads: list[float]


def fixed_point(period: int) -> float:
    """Where local SGD ends, in closed form."""
    return float(np.average(OPTIMA, weights=1 - (1 - RATE * CURVATURES) ** period))


def train(comm: Communicator, method: type[LocalSGD | SCAFFOLD], period: int | Schedule) -> Run:
    params = Arena({"x": np.zeros(1)}, comm)
    training = method(optim.SGD(params, lr=RATE), period)
    run = Run([], [], [])
    for step in range(1, STEPS + 1):
        has_round = training.averager.is_due()
        if has_round:
            run.spreads.append(training.averager.spread_of(params))
        params.grad["x"] += CURVATURES[comm.rank] * (params["x"] - OPTIMA[comm.rank])
        training.step()
        if has_round:
            run.steps.append(step)
            run.values.append(params["x"].item())
    return run


def experiment(method: type[LocalSGD | SCAFFOLD], period: int | Schedule) -> Run:
    return run_threads(len(OPTIMA), train, method, period)[0]


def synchronous_at_the_end(step: int) -> bool:
    return step % 16 == 0 or step > 0.75 * STEPS


def draw(local: dict[int, Run], corrected: dict[int, Run], switching: Run, path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(13, 4), layout="constrained")
    ends, values, spreads = figure.subplots(1, 3)
    periods = range(1, max(PERIODS) + 1)
    ends.plot(periods, [fixed_point(period) for period in periods], label="closed form")
    for name, runs, color in (("local SGD", local, "C0"), ("SCAFFOLD", corrected, "C1")):
        ends.plot(PERIODS, [run.values[-1] for run in runs.values()], color + "o", label=name)
    ends.set(xlabel="period", ylabel="final x")
    for name, run in (
        ("local SGD, period 16", local[16]),
        ("SCAFFOLD, period 16", corrected[16]),
        ("period 16, then 1", switching),
    ):
        style = "--" if run is switching else "-"
        values.plot(run.steps, run.values, style, label=name)
        spreads.plot(run.steps, run.spreads, style)
    values.set(xlabel="step", ylabel="x after a round")
    spreads.set(xlabel="step", ylabel="spread before a round")
    for axes in (ends, values):
        axes.axhline(OPTIMUM, color="gray", linestyle=":", label="optimum")
        axes.legend()
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=120)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--picture", type=Path, default=Path("out/unlike_data.png"))
    picture = parser.parse_args().picture

    local = {period: experiment(LocalSGD, period) for period in PERIODS}
    corrected = {period: experiment(SCAFFOLD, period) for period in PERIODS}
    switching = experiment(LocalSGD, when(synchronous_at_the_end))
    print(f"The optimum is {OPTIMUM:.4f}.")
    print("period  closed form  local SGD  SCAFFOLD")
    for period in PERIODS:
        print(
            f"{period:6}  {fixed_point(period):11.4f}  {local[period].values[-1]:9.4f}  "
            f"{corrected[period].values[-1]:8.4f}"
        )
    print(f"With synchronous steps at the end, local SGD reaches {switching.values[-1]:.4f}.")
    draw(local, corrected, switching, picture)
    print(f"The plot is in {picture}.")


if __name__ == "__main__":
    main()
