"""Rounds, methods and checkpoints in numpy, on two ranks of one host."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from functools import partial
from typing import Any

import ml_dtypes
import numpy as np
from safetensors.numpy import load_file, save_file

import localsgd
from benchmarks.features import by_hand
from benchmarks.features.by_hand import WORLD, MakeRound, mean, packed
from benchmarks.features.rounds import plain_round, round_with
from benchmarks.features.rows import (
    ALL,
    NEVER,
    PERIOD,
    Side,
    Sides,
    add_row,
    arrays_of,
    cleanup,
    repeated,
    shared_folder,
)
from localsgd import Arena, ModelAverager, every, gossip, optim, outer

LR = 0.01
Method = Callable[[optim.Optimizer], Any]


def one_average(size: str) -> Sides:
    arrays = arrays_of(size)
    return Sides(lambda: localsgd.average_parameters(arrays), by_hand.means(arrays.values()))


def mean_of(size: str) -> Sides:
    arrays = arrays_of(size)
    averager = ModelAverager(every(NEVER))
    averager.average_parameters(arrays)

    def of_copies() -> object:
        return {name: mean(array.copy()) for name, array in arrays.items()}

    return Sides(lambda: averager.mean_of(arrays), {"Allreduce of copies": of_copies})


def steps(size: str, method: Method, make_round: MakeRound | None) -> Sides:
    """A period on a parabola around this rank's own point; without a round, synchronous steps."""
    params = Arena(arrays_of(size))
    training = method(optim.SGD(params, lr=LR))
    cleanup.callback(training.flush)
    target = params.flat + WORLD.rank

    def step() -> None:
        np.subtract(params.flat, target, out=params.grad.flat)
        training.step()

    return Sides(repeated(step), {"by hand": steps_by_hand(size, make_round)}, PERIOD)


def steps_by_hand(size: str, make_round: MakeRound | None) -> Side:
    flat = packed(arrays_of(size).values())
    target = flat + WORLD.rank
    gradient = np.empty_like(flat)
    take_round = make_round(flat) if make_round else None

    def period() -> None:
        nonlocal flat, gradient
        for _ in range(PERIOD):
            np.subtract(flat, target, out=gradient)
            if take_round is None:
                mean(gradient)
            gradient *= LR
            flat -= gradient
        if take_round is not None:
            take_round(flat)

    return period


def in_ring(sgd: optim.Optimizer) -> Any:
    return localsgd.PostLocalSGDOptimizer(sgd, gossip.GossipAverager(every(PERIOD), gossip.ring()))


def checkpoint(size: str, is_loading: bool) -> Sides:
    """Parameters with the state of Adam."""
    params = Arena(arrays_of(size))
    training = localsgd.LocalSGD(optim.Adam(params, lr=LR), PERIOD)
    repeated(training.step)()
    arrays = {f"{kind}.{name}": array.copy() for kind in "wmv" for name, array in params.items()}
    folder = shared_folder()
    path = f"{folder}/{WORLD.rank}"
    parts = {"params": params, "training": training}
    saves = cleanup.enter_context(localsgd.Checkpoints(f"{folder}/run", parts, when=every(NEVER)))
    numbers = itertools.count(1)

    def save() -> None:
        saves.save(next(numbers))
        saves.wait()

    def write() -> None:
        save_file(arrays, path)
        with open(path) as file:
            os.fsync(file)

    def read() -> None:
        for name, array in load_file(path).items():
            arrays[name][...] = array

    if not is_loading:
        return Sides(save, {"safetensors, fsync": write})
    save()
    write()
    return Sides(saves.load, {"safetensors": read})


add_row("round", plain_round, sizes=ALL)
add_row("round in bfloat16", round_with, dict, by_hand.plain, ml_dtypes.bfloat16)
add_row(
    "outer SGD",
    round_with,
    lambda: {"outer": outer.SGD(lr=0.7, momentum=0.9, nesterov=True)},
    by_hand.outer_step,
)
add_row("Guard", round_with, lambda: {"guard": localsgd.Guard("leave out")}, by_hand.checked)
add_row("average_parameters", one_average, sizes=ALL)
add_row("mean_of", mean_of, sizes=ALL)
add_row(
    "synchronous step", steps, partial(localsgd.LocalSGD, period=PERIOD, warmup_steps=NEVER), None
)
add_row("AutoSGD", steps, localsgd.AutoSGD, None)
add_row("gossip", steps, in_ring, by_hand.with_neighbor)
for name, make in {
    "LocalSGD": by_hand.plain,
    "DiLoCo": by_hand.outer_step,
    "StreamingDiLoCo": by_hand.outer_step,
    "EASGD": by_hand.elastic,
}.items():
    add_row(name, steps, partial(getattr(localsgd, name), period=PERIOD), make)
add_row("saving a checkpoint", checkpoint, False)
add_row("loading a checkpoint", checkpoint, True)
