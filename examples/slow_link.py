"""Trains a language model over a slow network, with and without ``AutoSGD``, and compares the time.

    python examples/slow_link.py
    python examples/slow_link.py --link 100Mbit/s,20ms

Four workers train the model of ``chars.py``. The training and the bytes are real; the network and
the clock are simulated, so it needs neither several machines nor root. Both trainings have the same
optimizer, start and samples. The loss is in bits per character, on held-out text.
"""

from __future__ import annotations

import argparse
import logging
from dataclasses import dataclass
from pathlib import Path

import chars
import numpy as np
from rich import box
from rich.console import Console
from rich.table import Table
from threadpoolctl import threadpool_limits

from localsgd import Arena, AutoSGD, Communicator, ShardSampler, optim
from localsgd.simulate import simulate

WORKERS, BATCH, STEP_S, MOMENTS = 4, 64, 0.02, 20
# The best of 0.004, 0.008 and 0.016 for synchronous training.
LEARNING_RATE = 0.016
# Without settings, AutoSGD chooses, here also local steps; empty ones keep exact gradients.
METHODS: dict[str, dict[int, dict[str, float]] | None] = {"synchronous": {}, "AutoSGD": None}


@dataclass
class Moment:
    """One worker's time, bytes sent, and parameters after some steps."""

    seconds: float
    sent_bytes: float
    params: dict[str, chars.Array]


def train(comm: Communicator, method: str, windows: chars.Bytes, steps: int) -> list[Moment]:
    """The program of one worker."""
    params = Arena(chars.start_values(seed=0), comm)
    inner = optim.AdamW(params, lr=LEARNING_RATE)
    rate = chars.learning_rate(steps)
    training = AutoSGD(inner, settings=METHODS[method], synchronous=False, rate=rate)
    sampler, moments = ShardSampler(len(windows), BATCH, seed=0, comm=comm), list[Moment]()
    while training.steps < steps:
        for indices in sampler:
            chars.add_gradient(params, params.grad, windows[indices])
            training.step()
            if training.steps == steps:
                training.flush()
            if training.steps % (steps // MOMENTS) == 0:
                copies = {name: values.copy() for name, values in params.items()}
                sent = training.metrics()["localsgd/sent_bytes"]
                moments.append(Moment(comm.computed(), sent, copies))
            if training.steps == steps:
                break
    return moments


@dataclass
class Curve:
    """The loss of the workers' mean parameters, the time, and the bytes that all have sent."""

    losses: list[float]
    seconds: list[float]
    sent_bytes: float


def curve_of(method: str, link: str, steps: int) -> Curve:
    learn = chars.windows_of(chars.read_modules(chars.LEARNT))
    held_out = chars.windows_of(chars.read_modules(chars.HELD_OUT))[::8]
    run = simulate(
        lambda comm: train(comm, method, learn, steps),
        workers=WORKERS,
        network=f"link={link}",
        step_time_s=STEP_S,
    )
    curve = Curve([], [], sum(moments[-1].sent_bytes for moments in run.results))
    for workers in zip(*run.results, strict=True):
        mean = {name: np.mean([it.params[name] for it in workers], 0) for name in workers[0].params}
        curve.losses.append(chars.bits(mean, held_out) / len(held_out))
        curve.seconds.append(max(it.seconds for it in workers))
    return curve


def draw(path: Path, title: str, curves: dict[str, Curve]) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 4.2), layout="constrained")
    axes = figure.subplots()
    for method, curve in curves.items():
        axes.plot(curve.seconds, curve.losses, label=method, marker=".")
    axes.set(xlabel="simulated seconds", ylabel="held-out loss, bits per character", title=title)
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=120)


def main() -> None:
    parser = argparse.ArgumentParser(description="Loss against time on a simulated slow link.")
    parser.add_argument("--link", default="10Mbit/s,2ms", help="bandwidth and latency of a host")
    parser.add_argument("--steps", type=int, default=1000, help=f"a multiple of {MOMENTS}")
    parser.add_argument("--picture", type=Path, default=Path("out/slow_link.png"))
    given = parser.parse_args()
    if given.steps < MOMENTS or given.steps % MOMENTS:
        parser.error(f"--steps must be a multiple of {MOMENTS}, got {given.steps}")
    # A trial logs the same long line of settings as the final choice.
    logging.getLogger("localsgd").addFilter(lambda line: not line.getMessage().startswith("trying"))
    console, curves = Console(), {}
    title = f"{WORKERS} workers on a simulated link of {given.link.replace(',', ' and ')}"
    for method in METHODS:
        console.print(f"training: {method}, {given.steps:,} steps", highlight=False)
        with threadpool_limits(1):
            curves[method] = curve_of(method, given.link, given.steps)
    table = Table("method", "held-out loss", "simulated time", "sent", title=title, box=box.SIMPLE)
    for method, it in curves.items():
        sent = f"{it.sent_bytes / 1e6:,.0f} MB"
        table.add_row(method, f"{it.losses[-1]:.3f}", f"{it.seconds[-1]:,.0f} s", sent)
    console.print(table)
    draw(given.picture, title, curves)
    console.print(f"picture: {given.picture}")


if __name__ == "__main__":
    main()
