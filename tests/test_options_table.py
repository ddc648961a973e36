"""The table of options, on the page about methods: every combination is tried."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import localsgd
from localsgd import (
    EASGD,
    SCAFFOLD,
    Arena,
    Communicator,
    DecoupledDiLoCo,
    DiLoCo,
    DirectionalAverager,
    GradientStage,
    HierarchicalModelAverager,
    LocalSGD,
    LowRankAverager,
    OverlappedSGD,
    PostLocalSGDOptimizer,
    SlowMo,
    SparseAverager,
    StreamingDiLoCo,
    codecs,
    every,
    gossip,
    optim,
    run_threads,
)

PAGE = Path(__file__).parents[1] / "docs/methods.md"
HIERARCHY = {2: "host", 4: "world"}


def of_averager(make: Callable[..., Any]) -> Callable[..., PostLocalSGDOptimizer]:
    """A training with an averager."""

    def training(optimizer: Any, comm: Communicator, **options: Any) -> PostLocalSGDOptimizer:
        steps = options.pop("synchronous_steps", 0)
        return PostLocalSGDOptimizer(optimizer, make(comm, steps), **options)

    return training


METHODS: dict[str, Callable[..., PostLocalSGDOptimizer]] = {
    "`LocalSGD`": lambda o, comm, **given: LocalSGD(o, 4, comm=comm, **given),
    "`DiLoCo`": lambda o, comm, **given: DiLoCo(o, 4, comm=comm, **given),
    "`SlowMo`": lambda o, comm, **given: SlowMo(o, 4, comm=comm, **given),
    "`StreamingDiLoCo`": lambda o, comm, **given: StreamingDiLoCo(o, 4, 2, comm=comm, **given),
    "`OverlappedSGD`": lambda o, comm, **given: OverlappedSGD(o, 4, comm=comm, **given),
    "`EASGD`": lambda o, comm, **given: EASGD(o, 4, comm=comm, **given),
    "`SCAFFOLD`": lambda o, comm, **given: SCAFFOLD(o, 4, comm=comm, **given),
    "hierarchical": of_averager(
        lambda comm, steps: HierarchicalModelAverager(HIERARCHY, steps, comm)
    ),
    "`SparseAverager`": of_averager(
        lambda comm, steps: SparseAverager(every(4, warmup_steps=steps), codecs.TopK(4, 8), comm)
    ),
    "`LowRankAverager`": of_averager(
        lambda comm, steps: LowRankAverager(every(4, warmup_steps=steps), 1, comm)
    ),
    "`DirectionalAverager`": of_averager(
        lambda comm, steps: DirectionalAverager(every(4, warmup_steps=steps), comm)
    ),
    "gossip": of_averager(
        lambda comm, steps: gossip.GossipAverager(every(4, warmup_steps=steps), gossip.ring(), comm)
    ),
    "`DecoupledDiLoCo`": lambda o, comm, **given: DecoupledDiLoCo(o, 4, 2, comm=comm, **given),
}


def arena(comm: Communicator, name: str) -> Arena:
    return Arena({name: np.ones((3, 4)), f"{name}, too": np.ones(5)}, comm)


def train(training: PostLocalSGDOptimizer, steps: int, samples: int | None = None) -> None:
    for step in range(steps):
        for params in training.optim.arenas:
            params.grad.flat[:] += params.flat - np.cos(step + training.averager.comm.rank)
        if samples is not None:
            training.averager.record_samples(samples)
        training.step()


def plain(make: Callable[..., Any], comm: Communicator, **options: Any) -> PostLocalSGDOptimizer:
    return make(optim.SGD(arena(comm, "a"), lr=0.1), comm, **options)


def with_gradients(make: Callable[..., Any], comm: Communicator) -> PostLocalSGDOptimizer:
    stage = GradientStage("none", comm)
    training = plain(make, comm, synchronous_steps=3, gradients=stage)
    train(training, 9)
    return training


def by_samples(make: Callable[..., Any], comm: Communicator) -> PostLocalSGDOptimizer:
    training = plain(make, comm)
    train(training, 9, samples=1 + comm.rank)
    return training


def state_averaged(make: Callable[..., Any], comm: Communicator) -> PostLocalSGDOptimizer:
    momentum = 0.0 if make is METHODS["`SCAFFOLD`"] else 0.5  # which it would refuse first
    training = make(optim.SGD(arena(comm, "a"), lr=0.1, momentum=momentum), comm, state="mean")
    train(training, 9)
    return training


COLUMNS: dict[str, Callable[[Callable[..., Any], Communicator], PostLocalSGDOptimizer]] = {
    "gradients averaged at first": with_gradients,
    "weights by samples": by_samples,
    '`state="mean"`': state_averaged,
}
# What a refusal must name, so that no other error passes for one.
NAMED = {
    "gradients averaged at first": "synchronous_steps|gradients",
    "weights by samples": "record_samples",
    '`state="mean"`': "state",
}


def works(method: str, column: str) -> bool:
    """Whether workers train and end equal; if not, an error must say so at once."""

    def work(comm: Communicator) -> None:
        training = COLUMNS[column](METHODS[method], comm)
        training.flush()
        for params in training.optim.arenas:
            assert np.isfinite(params.flat).all()
            assert all(np.array_equal(each, params.flat) for each in comm.gather(params.flat))

    try:
        run_threads(2, work, hosts="1+1", deadline_s=10)
    except (TypeError, ValueError) as error:
        if not re.search(NAMED[column], str(error)):
            raise
        return False
    return True


@pytest.mark.parametrize("method", METHODS)
def test_exactly_the_exceptions_of_the_page_are_refused(method: str) -> None:
    rows = dict(re.findall(r"^\| (.+?) \| (.+) \|$", PAGE.read_text(), re.MULTILINE))
    exceptions = {column: re.split("[,;] ", rows[column]) for column in COLUMNS}
    assert {c: not works(method, c) for c in COLUMNS} == {
        c: method in exceptions[c] for c in COLUMNS
    }


def example_of(kind):
    values = {
        "schedule": localsgd.every(2),
        "graph": gossip.ring(),
        "codec": localsgd.codecs.Sign(),
        "period_group_size_dict": {2: "world"},
        "period": 2,
        **dict.fromkeys(["fragments", "delay", "rank", "threshold", "gamma"], 1),
    }
    names = inspect.signature(kind).parameters.keys() & values.keys()
    return kind(**{name: values[name] for name in names}, comm=localsgd.solo())


def test_the_page_lists_what_each_averager_refuses() -> None:
    kinds = [getattr(localsgd, name) for name in localsgd.__all__ if name.endswith("Averager")]
    kinds += [getattr(gossip, name) for name in gossip.__all__ if name.endswith("Averager")]
    rows: dict[str, list[str]] = {}
    for kind in kinds:
        refused = example_of(kind).rule.supports.refused()
        rows.setdefault(", ".join(refused), []).append(f"`{kind.__name__}`")
    wanted = [f"| {', '.join(names)} | {refused} |" for refused, names in rows.items() if refused]
    table = (
        PAGE.read_text().partition("| averager | refuses |\n|---|---|\n")[2].partition("\n\n")[0]
    )
    assert table.splitlines() == wanted
