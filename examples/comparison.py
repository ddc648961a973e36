"""Trains one model with several averagers, and shows the results as a table and a picture.

The examples share this code. All runs start from the same values and see the same samples in the
same order; they differ only in when workers average and with whom.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from rich import box
from rich.console import Console
from rich.progress import Progress
from rich.table import Table
from threadpoolctl import threadpool_limits

from localsgd import (
    Communicator,
    HierarchicalModelAverager,
    ModelAverager,
    every,
    run_threads,
    world,
)

# train(averager, seed, advance) trains one model and returns its measure at regular intervals; it
# calls advance() after each. Collective.
type Train = Callable[[ModelAverager, int, Callable[[], None]], "list[float]"]


@dataclass
class Outcome:
    """The result of one run.

    Attributes:
        curve: the measure of the workers' mean parameters, at regular intervals.
        rounds: how often this worker averaged.
        nbytes: the bytes that all workers together moved, within and between hosts.
        waited_s: the mean time that a worker waited for others.
        seconds: the duration of the run.
    """

    curve: list[float]
    rounds: int
    nbytes: int
    waited_s: float
    seconds: float


type Outcomes = dict[str, list[Outcome]]


@dataclass(frozen=True)
class Measure:
    """How to show the quality of a model.

    Attributes:
        name: the name of the measure, such as ``accuracy``.
        unit: its unit, such as ``%``.
        digits: decimal places to show.
    """

    name: str
    unit: str
    digits: int

    def text(self, value: float) -> str:
        return f"{value:.{self.digits}f}"


def launch(
    run: Callable[[Communicator, argparse.Namespace], None], arguments: argparse.Namespace
) -> None:
    """Runs an example on the workers of its job, or on ``arguments.threads`` of this process.

    It limits BLAS to one thread per worker, since more are many times slower on small matrices.
    ``localsgd run`` does the same.
    """
    if arguments.threads is None:
        run(world(), arguments)
    else:
        with threadpool_limits(1):
            run_threads(arguments.threads, run, arguments)


def periods(comm: Communicator, local: Sequence[int]) -> dict[str, ModelAverager]:
    """Synchronous SGD, and local SGD with these periods."""
    found = {"synchronous": ModelAverager(every(1), comm)}
    for period in local:
        found[f"period {period}"] = ModelAverager(every(period), comm)
    return found


def compare(
    comm: Communicator,
    ways: Callable[[Communicator], dict[str, ModelAverager]],
    train: Train,
    *,
    seeds: int,
    moments: int,
    parameter_bytes: int,
) -> Outcomes:
    """Trains with each averager and seed; rank 0 shows the progress. Collective.

    Args:
        ways: makes the averagers for one seed, by name.
        train: trains one model.
        seeds: the number of seeds.
        moments: how often ``train`` calls ``advance``.
        parameter_bytes: the size of the model, to check the counted bytes.
    """
    names = list(ways(comm))
    progress = Progress() if comm.rank == 0 else None
    outcomes: Outcomes = {name: [] for name in names}
    with progress or nullcontext():
        advance: Callable[[], None] = nothing
        if progress is not None:
            task = progress.add_task("training", total=len(names) * seeds * moments)
            advance = lambda: progress.advance(task)  # noqa: E731
        for seed in range(seeds):
            for name, averager in ways(comm).items():
                begin = time.perf_counter()
                curve = train(averager, seed, advance)
                outcomes[name].append(_outcome(comm, averager, curve, begin))
                if not isinstance(averager, HierarchicalModelAverager):
                    check_bytes(outcomes[name][-1], comm, parameter_bytes)
    return outcomes


def nothing() -> None:
    """Replaces the progress bar on ranks without one."""


def _outcome(
    comm: Communicator, averager: ModelAverager, curve: list[float], begin: float
) -> Outcome:
    seconds = time.perf_counter() - begin
    moved = averager.traffic
    mine = [moved.host_read + moved.host_written + moved.sent + moved.received, moved.waited_s]
    nbytes, waited_s = np.sum(comm.collect(mine), axis=0)
    return Outcome(curve, averager.rounds, int(nbytes), waited_s / comm.size, seconds)


def check_bytes(outcome: Outcome, comm: Communicator, nbytes: int) -> None:
    """Checks the counted bytes against the formula.

    In a round of ``nbytes`` on M hosts, the L ranks of a host read and write L - 1 times the buffer
    in each other's memory, and each host sends and receives 2 (M - 1) / M times the buffer, up to
    one element if the length is not divisible.
    """
    hosts = comm.topology.hosts
    within = sum(2 * (len(ranks) - 1) * nbytes for ranks in hosts)
    between = 4 * (len(hosts) - 1) * nbytes
    if outcome.nbytes != outcome.rounds * (within + between):
        raise AssertionError(f"{outcome.nbytes} bytes in {outcome.rounds} rounds")


def show(
    console: Console, comm: Communicator, title: str, measure: Measure, outcomes: Outcomes
) -> None:
    """Prints a row for each averager: medians over seeds, and the spread of the measure."""
    title = f"{title}, {comm.size} workers on hosts {comm.topology}"
    several = len(next(iter(outcomes.values()))) > 1
    table = Table(title=title, box=box.SIMPLE, collapse_padding=True, pad_edge=False)
    headings = ["averaging", f"{measure.name}, {measure.unit}"]
    headings += ["over seeds"] if several else []
    for heading in (*headings, "rounds", "moved", "waited", "took"):
        table.add_column(heading, justify="left" if heading == "averaging" else "right")
    for name, runs in outcomes.items():
        final = [run.curve[-1] for run in runs]
        cells = [name, measure.text(float(np.median(final)))]
        cells += [f"{measure.text(min(final))}..{measure.text(max(final))}"] if several else []
        table.add_row(
            *cells,
            f"{runs[0].rounds:,}",
            f"{runs[0].nbytes / 1e6:,.1f} MB",
            f"{np.median([run.waited_s for run in runs]):.2f} s",
            f"{np.median([run.seconds for run in runs]):.1f} s",
        )
    console.print(table)
    if comm.size > 1:
        console.print("The bytes moved match the formula.")


def draw(
    path: Path,
    title: str,
    measure: Measure,
    outcomes: Outcomes,
    *,
    moments: Sequence[float],
    moment_label: str,
    curve_limits: tuple[float, float],
) -> None:
    """Draws the measure during training, and its final value against the bytes moved."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot as plt

    figure, (curves, costs) = plt.subplots(1, 2, figsize=(11, 4.2), layout="constrained")
    figure.get_layout_engine().set(wspace=0.05)
    for name, runs in outcomes.items():
        rows = np.array([run.curve for run in runs])
        middle, final = np.median(rows, axis=0), rows[:, -1]
        (line,) = curves.plot(moments, middle, label=name)
        curves.fill_between(
            moments, rows.min(axis=0), rows.max(axis=0), color=line.get_color(), alpha=0.15
        )
        megabytes = runs[0].nbytes / 1e6
        spread = [[middle[-1] - final.min()], [final.max() - middle[-1]]]
        costs.errorbar(megabytes, middle[-1], spread, marker="o", capsize=4 if len(runs) > 1 else 0)
        costs.annotate(
            name,
            (megabytes, middle[-1]),
            # Next to the error bar, if there is one.
            (6, 6) if len(runs) > 1 else (0, 9),
            textcoords="offset points",
            ha="left" if len(runs) > 1 else "center",
            color=line.get_color(),
        )
    label = f"{measure.name}, {measure.unit}"
    curves.set(xlabel=moment_label, ylabel=label, ylim=curve_limits)
    costs.set(xlabel="moved between workers, MB", ylabel=f"{label}, at the end")
    costs.set_xscale("symlog", linthresh=1)
    costs.margins(x=0.22, y=0.25)
    curves.legend(loc="best", frameon=False)
    for axes in (curves, costs):
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle(title)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=120)
    plt.close(figure)
