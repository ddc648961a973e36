"""How long does a whole training in numpy take, compared with mpi4py alone?"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import pairwise
from statistics import median
from typing import Any, NamedTuple

import numpy as np
from sklearn.datasets import load_digits

import localsgd
from benchmarks import peers
from benchmarks.jobs import run_here, run_on_hosts, script
from benchmarks.measure import in_turn_on_all_ranks
from benchmarks.report import OURS, Report
from localsgd.comm.communicator import Array

PERIOD = 16
BATCH = 32
TRAINING_IMAGES = 1500
SYNCHRONOUS = "`Allreduce` in every step"
BY_HAND = "local SGD by hand"
WRAPPER = "with the wrapper"
COMPRESSED = "with `compress=Int8()`"
# The bandwidth in Gbit/s and the delay of one direction in seconds.
LINKS = {"one host": None, "1 Gbit/s": (1.0, 0.0), "100 Mbit/s, 4 ms": (0.1, 0.002)}

# Gets the parameters, and returns the function that takes a step with their gradients.
Side = Callable[[list[Array]], Callable[[Sequence[Array]], object]]


class Model(NamedTuple):
    """A perceptron for the digits. Its last step ends with a round."""

    widths: tuple[int, ...]
    dtype: str
    lr: float
    steps: int


MODELS = {
    "2,410": Model((64, 32, 10), "float64", 0.01, 2049),
    "1.1 M": Model((64, 1024, 1024, 10), "float32", 0.003, 129),
}


class Descent:
    """Plain SGD, as a program would write it."""

    def __init__(self, params: list[Array], lr: float) -> None:
        self.param_groups = [{"params": params}]
        self._params = params
        self._lr = lr

    def step(self, grads: Sequence[Array]) -> None:
        for param, grad in zip(self._params, grads, strict=True):
            param -= self._lr * grad


class Training:
    """One model and this rank's batches."""

    def __init__(self, model: Model) -> None:
        comm = localsgd.world()
        images, self._labels = load_digits(return_X_y=True)
        self._images = (images / 16).astype(model.dtype)
        self._targets = np.eye(10, dtype=model.dtype)[self._labels]
        rng = np.random.default_rng(0)
        self._initial: list[Array] = []
        for inputs, outputs in pairwise(model.widths):
            self._initial.append(rng.normal(0, inputs**-0.5, (inputs, outputs)).astype(model.dtype))
            self._initial.append(np.zeros(outputs, model.dtype))
        shard = np.arange(comm.rank, TRAINING_IMAGES, comm.size)
        self._batches = rng.choice(shard, (model.steps, BATCH))
        self.results: dict[str, list[Array]] = {}

    def run(self, name: str, side: Side, steps: int | None = None) -> None:
        params = [array.copy() for array in self._initial]
        step = side(params)
        for batch in self._batches[:steps]:
            *layers, scores = _forward(params, self._images[batch])
            scores = np.exp(scores)
            error = scores / scores.sum(1, keepdims=True) - self._targets[batch]
            grads: list[Array] = []
            for index in reversed(range(len(layers))):
                grads[:0] = layers[index].T @ error, error.sum(0)
                if index:
                    error = error @ params[2 * index].T * (1 - layers[index] ** 2)
            step(grads)
        self.results[name] = params

    def accuracy(self, name: str) -> float:
        scores = _forward(self.results[name], self._images[TRAINING_IMAGES:])[-1]
        return float(np.mean(scores.argmax(1) == self._labels[TRAINING_IMAGES:]))


def _forward(params: Sequence[Array], images: Array) -> list[Array]:
    layers = [images]
    for index in range(0, len(params) - 2, 2):
        layers.append(np.tanh(layers[-1] @ params[index] + params[index + 1]))
    return [*layers, layers[-1] @ params[-2] + params[-1]]


def by_hand(params: list[Array], lr: float, period: int, packs: bool) -> Callable[..., object]:
    """The step of local SGD with mpi4py alone."""
    optimizer = Descent(params, lr)
    average = peers.mpi_packed_mean(params) if packs else peers.mpi_mean_of_each(params)
    count = 0

    def step(grads: Sequence[Array]) -> None:
        nonlocal count
        optimizer.step(grads)
        if count % period == 0:
            average()
        count += 1

    return step


def _with_averager(params: list[Array], lr: float, compresses: bool) -> Callable[..., object]:
    optimizer = Descent(params, lr)
    codec = localsgd.codecs.Int8() if compresses else None
    averager = localsgd.PeriodicModelAverager(PERIOD, compress=codec)
    if compresses:
        averager.begin(params)

    def step(grads: Sequence[Array]) -> None:
        optimizer.step(grads)
        averager.average_parameters(params)

    return step


def _with_wrapper(params: list[Array], lr: float) -> Callable[..., object]:
    averager = localsgd.PeriodicModelAverager(PERIOD)
    return localsgd.PostLocalSGDOptimizer(Descent(params, lr), averager).step


def worker(options: Mapping[str, Any]) -> dict[str, tuple[float, float]] | None:
    """The median seconds and the accuracy of each side."""
    model = MODELS[options["model"]]
    training = Training(model)
    with_mpi = partial(by_hand, lr=model.lr)
    trials = {
        name: partial(
            training.run, name, partial(with_mpi, period=1, packs=bool(name)), model.steps // 32
        )
        for name in ("", "packed")
    }
    trial_times = in_turn_on_all_ranks(trials, 3, warm_ups=1)
    packs = median(trial_times["packed"]) < median(trial_times[""])
    sides: dict[str, Side] = {
        SYNCHRONOUS: partial(with_mpi, period=1, packs=packs),
        BY_HAND: partial(with_mpi, period=PERIOD, packs=False),
        "packed": partial(with_mpi, period=PERIOD, packs=True),
        OURS: partial(_with_averager, lr=model.lr, compresses=False),
        WRAPPER: partial(_with_wrapper, lr=model.lr),
        COMPRESSED: partial(_with_averager, lr=model.lr, compresses=True),
    }
    for name, side in sides.items():
        training.run(name, side, steps=2)
    ways = {name: partial(training.run, name, side) for name, side in sides.items()}
    times = in_turn_on_all_ranks(ways, options["rounds"], warm_ups=0)
    results = {name: (median(times[name]), training.accuracy(name)) for name in sides}
    results[BY_HAND] = min(results[BY_HAND], results.pop("packed"))
    return results if localsgd.world().rank == 0 else None


def measure(rounds: int) -> Report:
    report = Report("numpy_training", f"{__doc__} Cells have seconds and test accuracy.")
    report.columns = ["parameters", "link", SYNCHRONOUS, BY_HAND, OURS, WRAPPER, COMPRESSED]
    few = max(1, rounds // 5)
    for name, most in zip(MODELS, (rounds, few), strict=True):
        for (words, link), repetitions in zip(LINKS.items(), (most, most, 1), strict=True):
            options = {"model": name, "rounds": repetitions}
            module = "benchmarks.numpy_training"
            if link is None:
                results = run_here(module, 2, options)
            else:
                results = run_on_hosts(module, (1, 1), link[0], options, delay_s=link[1])
            cells = [
                f"{seconds:.3g} s, {100 * accuracy:.1f} %" for seconds, accuracy in results.values()
            ]
            report.rows.append([name, words, *cells])
    small, large = MODELS.values()
    report.notes = [
        f"Two ranks train a perceptron on scikit-learn's digits with SGD, batches of {BATCH} and a "
        f"period of {PERIOD}: {small.steps:,} steps in {small.dtype}, or {large.steps} in "
        f"{large.dtype}. The accuracy is that of one seed on 297 held-out images.",
        "Both baselines take the faster of one call per array and one packed buffer. The times of "
        "localsgd include making the averager. On one host, nothing is compressed.",
        f"Times are medians of {rounds} alternating repetitions for the small model, and of {few} "
        "for the large one. On the slowest link, whose 4 ms are a round trip, each side runs once.",
    ]
    return report


if __name__ == "__main__":
    script(measure, worker, rounds=15)
