"""Tables and pictures for ``localsgd bench``, ``plan`` and ``simulate``."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import click
import numpy as np
from rich import box
from rich.console import Console
from rich.table import Table

from localsgd.cli.messages import Misused
from localsgd.comm import Communicator, tcp_advice, world
from localsgd.comm.groups.conversion import MpiInThreadsError
from localsgd.comm.support.units import rate_in_words, seconds_in_words, size_in_words
from localsgd.simulate import (
    Cluster,
    Held,
    Machine,
    Model,
    Plan,
    Simulated,
    Troubles,
    Workload,
    measure,
    parse_network,
    plan,
    sweep,
)
from localsgd.simulate.planning import sweep_automatic
from localsgd.simulate.worker import Lost

MODELS = {
    "wall-clock": "rounds follow their step; Scaling Laws for DiLoCo (arXiv 2503.09799)",
    "per-layer": "layers leave during the step; Streaming DiLoCo (arXiv 2501.18512)",
}
COLORS = {
    "synchronous": "#66788a",
    "hierarchical": "#8a5fb0",
    "local SGD": "#2a6fb0",
    "overlapped": "#1d9a8f",
    "DiLoCo": "#d9731a",
    "streaming": "#3b8a4f",
}
STYLES = ("-", "--", "-.", ":")
POINTS = 160
_MOST_ROUNDS = 10
_LONGEST_SCRIPT = 16_000_000


def _print(table: Table) -> None:
    """Prints a table, which is not wrapped where there is no terminal."""
    Console(width=None if Console().is_terminal else 120).print(table)


def show_machine(out: Path | None, largest_bytes: int) -> None:
    """Measures the job's workers, prints a table and writes ``out``. Collective."""
    comm = world()
    if comm.size < 2:
        raise Misused("there must be at least 2 workers to measure, got 1")
    machine = measure(comm, largest_bytes=largest_bytes)
    if comm.rank == 0:
        _print(_machine_table(machine))
        for level in machine.levels:
            link, peers = level.link, level.ends - 1
            advice = tcp_advice(2 * link.latency_s, link.bandwidth_bit_s, peers=peers)
            if level.name == "between" and advice:
                click.echo(advice)
        if out is not None:
            out.parent.mkdir(parents=True, exist_ok=True)
            machine.save(out)


def _machine_table(machine: Machine) -> Table:
    layout = "+".join(str(workers) for workers in machine.workers)
    table = Table("level", "ends", "bandwidth", "latency", box=box.SIMPLE, title=None)
    for level in machine.levels:
        link = level.link
        table.add_row(
            "memory of a host" if level.name == "host" else "between hosts",
            str(level.ends),
            rate_in_words(link.bandwidth_bit_s),
            seconds_in_words(link.latency_s),
        )
    table.caption = (
        f"An all-reduce of {size_in_words(machine.payload_bytes)} by all workers ({layout}) took "
        f"{seconds_in_words(machine.seconds)}; the table predicts "
        f"{seconds_in_words(machine.predicted_s)}. Free memory: "
        f"{size_in_words(machine.free_bytes)} on the host that has the least."
    )
    table.caption_justify = "left"
    return table


def cluster_of(
    workers: int | None, hosts: str | None, network: str | None, machine: Path | None
) -> Cluster:
    """The cluster that the options describe.

    Raises:
        ValueError: if they describe none, or contradict each other.
    """
    if (network is None) == (machine is None):
        given = "neither" if network is None else "both"
        raise ValueError(f"either --network or --machine must be given, got {given}")
    if machine is not None:
        cluster = Machine.load(machine).cluster(hosts)
    else:
        if hosts is None and workers is None:
            raise ValueError("--hosts or --workers must be given, got neither")
        assert network is not None
        cluster = Cluster.parse(hosts or f"{workers}x1", parse_network(network))
    if workers is not None and workers != cluster.size:
        raise ValueError(f"--workers must be the {cluster.size} of hosts {cluster}, got {workers}")
    return cluster


def show_plan(
    job: Workload, model: Model, target: float, picture: Path | None, troubles: Troubles | None
) -> None:
    """Prints the plan, and draws it if ``picture`` is given.

    Raises:
        TypeError, ValueError: as ``plan``.
    """
    made = plan(job, model=model, target=target, troubles=troubles)
    if picture is not None:
        _draw(made, target, picture)
    _print(_plan_table(made))
    click.echo(f"Model {model}: {MODELS[model]}.")
    if troubles is not None:
        click.echo(_in_words(troubles, job.cluster))
    if (default := made.synchronous) is not None:
        click.echo(
            f"By default AutoSGD stays synchronous, and would choose {default.candidate.settings}. "
            "synchronous=False, or --local-steps under localsgd wrap, allows local steps."
        )
    if made.automatic is not None:
        click.echo(f"Of the methods with fixed settings: {made.reason}")
        if (needs := made.needs) is not None:
            click.echo(
                f"The rounds of AutoSGD need {size_in_words(needs.host_bytes)} on each host, "
                f"plus models and optimizers. Each takes {seconds_in_words(needs.link_s)} on "
                f"the link, and about {seconds_in_words(needs.core_s)} of one core, which idle "
                "cores share; the table leaves that out."
            )
        click.echo("AutoSGD measures your job, and would choose the marked row:")
        click.echo("\n    " + made.automatic.candidate.line)
        return
    click.echo(made.reason)
    fragments = made.recommended.candidate.fragments
    if fragments > 1:
        click.echo(f"For {fragments} fragments, the model must have at least {fragments} arrays.")
    click.echo("\n    " + made.recommended.candidate.line)


def _in_words(troubles: Troubles, cluster: Cluster) -> str:
    """The assumptions about slow and failing workers, as text."""
    said = []
    if troubles.failures_a_second:
        between, back = 1 / troubles.failures_a_second, troubles.recovery_s
        said.append(
            f"fails once in {seconds_in_words(between)} and is back after {seconds_in_words(back)}"
        )
    if troubles.slow_share:
        said.append(
            f"is {troubles.slowdown:g} times slower for {100 * troubles.slow_share:g} % of the time"
        )
    words = f"Each worker {' and '.join(said) or 'is never slow and never fails'}."
    if cluster.hosts > 1:
        words += (
            " Asynchronous training is not compared: there is no model of it for several hosts."
        )
    return words


def _plan_table(made: Plan) -> Table:
    job, cluster = made.job, made.job.cluster
    links = [
        (link, column)
        for link, size, column in (
            (cluster.host, cluster.workers, "host_bytes"),
            (cluster.between, cluster.hosts, "between_bytes"),
        )
        if link is not None and size > 1
    ]
    names = [f"bytes, {link.name}" for link, _ in links]
    table = Table("", "method", box=box.SIMPLE)
    table.add_column("settings", no_wrap=True)
    kept = ["utilization"] if made.troubles is None else ["utilization", "goodput"]
    for name in (*kept, "wall-clock", *names):
        table.add_column(name, justify="right")
    table.title = (
        f"{job.parameters:,} {job.dtype} parameters, {cluster.size} "
        f"worker{'s' * (cluster.size > 1)} on {cluster}, "
        f"{job.steps:,} steps of {seconds_in_words(job.step_time_s)}"
    )
    table.title_justify = "left"
    table.caption = "Utilization is compute over all time; bytes are those of one worker."
    if made.troubles is not None:
        table.caption = (
            "Utilization is compute over all time; goodput is the steps that count, relative to as "
            "many workers without communication or failures; bytes are those of one worker."
        )
    table.caption_justify = "left"
    for row in filter(None, (*made.rows, made.synchronous, made.automatic)):
        taken = row is (made.automatic or made.recommended)
        table.add_row(
            ">" if taken else "",
            row.candidate.method,
            row.candidate.settings,
            f"{row.utilization:.3f}",
            *([] if row.goodput is None else [f"{row.goodput:.3f}"]),
            seconds_in_words(row.wall_clock_s),
            *(size_in_words(getattr(row, column)) for _, column in links),
            style="bold" if taken else "",
        )
    return table


def _draw(made: Plan, target: float, path: Path) -> None:
    """Writes the picture; the suffix of the path determines the format.

    Raises:
        click.ClickException: without matplotlib.
    """
    try:
        from matplotlib.figure import Figure
        from matplotlib.ticker import EngFormatter
    except ImportError:
        raise click.ClickException("--picture needs matplotlib: pip install matplotlib") from None
    cluster = made.job.cluster
    link = cluster.between if cluster.hosts > 1 else cluster.host
    if link is None or cluster.size == 1:
        raise click.ClickException("--picture needs at least 2 workers, got 1")
    here = link.bandwidth_bit_s
    bandwidths = np.geomspace(here / 1e3, here * 1e3, POINTS)
    figure = Figure(figsize=(11, 5.2), layout="constrained")
    axes = figure.subplots()
    # The picture stresses the row that the table marks.
    marked = str(made.recommended.candidate)
    if made.automatic is not None:
        marked = "AutoSGD (its choice at each bandwidth)"
        chosen = sweep_automatic(made.job, bandwidths, model=made.model, target=target)
        axes.plot(bandwidths, chosen, color="#222222", linewidth=2.4, zorder=3, label=marked)
    seen: dict[str, int] = {}
    for candidate, found in sweep(made.job, bandwidths, model=made.model).items():
        number = seen[candidate.method] = seen.get(candidate.method, -1) + 1
        taken = str(candidate) == marked
        axes.plot(
            bandwidths,
            found,
            color=COLORS[candidate.method],
            linestyle=STYLES[number % len(STYLES)],
            linewidth=3.2 if taken else 1.4,
            zorder=3 if taken else 2,
            label=str(candidate),
        )
    axes.axvline(here, color="#222222", linewidth=0.8)
    axes.annotate(f" {link.name}: {rate_in_words(here)}", (here, 1.03), color="#222222", fontsize=9)
    axes.axhline(target, color="#222222", linewidth=0.8, linestyle=(0, (1, 3)))
    axes.annotate(" target", (bandwidths[0], target + 0.01), color="#222222", fontsize=9)
    axes.set_xscale("log")
    axes.set_xlim(bandwidths[0], bandwidths[-1])
    axes.set_ylim(0, 1.1)
    axes.xaxis.set_major_formatter(EngFormatter(unit="bit/s"))
    axes.set_xlabel(f"bandwidth of {link.name}")
    axes.set_ylabel("compute utilization")
    axes.set_title(
        f"{made.job.parameters:,} parameters, {cluster.size} workers on {cluster}, "
        f"{made.model} model",
        loc="left",
        fontsize=10,
    )
    axes.spines[["top", "right"]].set_visible(False)
    legend = figure.legend(loc="outside right center", fontsize=8, frameon=False)
    for text in legend.get_texts():
        text.set_fontweight("bold" if text.get_text() == marked else "normal")
    figure.savefig(path, dpi=110)


def function_of(script: Path, arguments: Sequence[str]) -> Callable[[Communicator], None]:
    """The script as a training function, which runs it from the first line with its own globals.

    ``sys.argv`` and ``sys.path`` are set as the script expects them.
    """
    with script.open("rb") as file:
        source = file.read(_LONGEST_SCRIPT + 1)
    if len(source) > _LONGEST_SCRIPT:
        raise ValueError(f"{script} must have at most {_LONGEST_SCRIPT:,} bytes, got more")
    try:
        code = compile(source, str(script), "exec")
    except (MemoryError, RecursionError, SyntaxError) as error:
        reason = str(error) or "it is nested too deeply"
        raise ValueError(f"{script} must be a Python program: {reason}") from None
    sys.argv = [str(script), *arguments]
    sys.path.insert(0, str(script.resolve().parent))

    def run(comm: Communicator) -> None:
        try:
            exec(code, {"__name__": "__main__", "__file__": str(script)})
        except SystemExit as end:
            if end.code not in (None, 0):
                raise
        except MpiInThreadsError:
            raise ValueError(
                f"{script} passes a communicator of mpi4py, but simulated workers are threads of "
                "one process: use localsgd.world() instead, which also works under mpirun"
            ) from None
        except Lost as error:
            raise ValueError(
                f"{script} must have a localsgd.Survival to continue without lost workers; rank "
                f"{comm.rank} was {error}"
            ) from error
        except Exception as error:
            raise RuntimeError(f"{script} failed on rank {comm.rank}") from error

    return run


def show_simulated(found: Simulated[None]) -> None:
    """Prints the total time, the share of computing, and the last rounds."""
    _print(_round_table(found.rounds[-_MOST_ROUNDS:], len(found.rounds)))
    click.echo(
        f"{len(found.seconds)} workers took {seconds_in_words(max(found.seconds))}; compute was "
        f"{found.utilization:.3f} of it. They moved {size_in_words(found.host_bytes)} within hosts "
        f"and {size_in_words(found.between_bytes)} between them, headers included."
    )
    for rank, second in found.lost.items():
        click.echo(f"Rank {rank} was lost after {seconds_in_words(second)}.")


def _round_table(rounds: Sequence[Held], count: int) -> Table:
    table = Table(box=box.SIMPLE, title_justify="left")
    table.title = f"The last {len(rounds)} of {count} rounds, with the bytes of all workers"
    for name in ("begun at", "waited", "took", "workers", "bytes, host", "bytes, between"):
        table.add_column(name, justify="right")
    for held in rounds:
        table.add_row(
            seconds_in_words(held.begin_s),
            seconds_in_words(held.met_s - held.begin_s),
            seconds_in_words(held.end_s - held.met_s),
            str(held.workers),
            size_in_words(held.host_bytes),
            size_in_words(held.between_bytes),
        )
    return table
