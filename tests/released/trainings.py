"""Small trainings with every method, from which the samples of a release are made.

They only use elementwise arithmetic, so they give the same bits on every machine. The samples of
all releases are continued by these trainings: never change one, add another under a new name.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import deepcopy
from itertools import count
from typing import Any

import ml_dtypes
import numpy as np

import localsgd
from localsgd import every, optim

RANKS, HOSTS = 3, "2+1"
SAVED_AFTER, STOPPED_AFTER = 5, 9

SHAPES = {"a": (3, 4), "b": (3,), "c": (2,)}
DTYPES = {"a": np.float32, "b": np.float32, "c": np.float64}
# The columns sum to 1 and the rows do not, so that the weights of push-sum differ.
UNEVEN = [[0.5, 0.0, 0.25], [0.25, 0.5, 0.25], [0.25, 0.5, 0.5]]
BFLOAT16 = np.dtype(ml_dtypes.bfloat16)


def nesterov() -> Any:
    return localsgd.outer.SGD(0.7, momentum=0.9, nesterov=True)


def ticks() -> Callable[[], float]:
    """A clock that moves on by a second whenever it is read."""
    seconds = count()
    return lambda: float(next(seconds))


def slowly_falling(step: int) -> float:
    return 0.9


# Functions that make an averager for a communicator, by the name of the training.
AVERAGERS: dict[str, Callable[[Any], Any]] = {
    "every": lambda comm: localsgd.ModelAverager(every(2), comm),
    "every, weighed by samples": lambda comm: localsgd.ModelAverager(every(2), comm),
    "every, synchronous at first": lambda comm: localsgd.ModelAverager(
        every(3, synchronous_steps=2), comm
    ),
    "periodic": lambda comm: localsgd.PeriodicModelAverager(3, 1, comm),
    "hierarchical": lambda comm: localsgd.HierarchicalModelAverager(
        {2: "host", 4: "world"}, 1, comm
    ),
    "hierarchical, weighed by samples": lambda comm: localsgd.HierarchicalModelAverager(
        {2: "host", 4: "world"}, 1, comm
    ),
    "quadratic": lambda comm: localsgd.ModelAverager(
        localsgd.quadratic(2, 1.0, slowly_falling), comm
    ),
    "timed": lambda comm: localsgd.ModelAverager(localsgd.Timed(2.0, clock=ticks()), comm),
    "adacomm": lambda comm: localsgd.ModelAverager(localsgd.AdaComm(2, 0, clock=lambda: 0.0), comm),
    "participation": lambda comm: localsgd.ModelAverager(
        every(2), comm, participation=localsgd.Participation(0.5)
    ),
    "outer SGD": lambda comm: localsgd.ModelAverager(every(2), comm, outer=nesterov()),
    "outer BMUF": lambda comm: localsgd.ModelAverager(
        every(2), comm, outer=localsgd.outer.BMUF(RANKS)
    ),
    "outer Adagrad": lambda comm: localsgd.ModelAverager(
        every(2), comm, outer=localsgd.outer.Adagrad(0.1)
    ),
    "outer Adam": lambda comm: localsgd.ModelAverager(
        every(2), comm, outer=localsgd.outer.Adam(0.1)
    ),
    "outer Yogi": lambda comm: localsgd.ModelAverager(
        every(2), comm, outer=localsgd.outer.Yogi(0.1)
    ),
    "outer, an inner Adam": lambda comm: localsgd.ModelAverager(
        every(2), comm, outer=localsgd.outer.using(optim.Adam, lr=0.1)
    ),
    "bfloat16 between hosts": lambda comm: localsgd.ModelAverager(
        every(2), comm, compress=localsgd.codecs.BFLOAT16
    ),
    "int8 between hosts": lambda comm: localsgd.ModelAverager(
        every(2), comm, compress=localsgd.codecs.Int8(8, stochastic=True), outer=nesterov()
    ),
    "top-k between hosts": lambda comm: localsgd.ModelAverager(
        every(2), comm, compress=localsgd.codecs.TopK(2, 8)
    ),
    "sign between hosts": lambda comm: localsgd.ModelAverager(
        every(2), comm, compress=localsgd.codecs.Sign(8)
    ),
    "directional": lambda comm: localsgd.DirectionalAverager(every(2), comm),
    "directional, compressed": lambda comm: localsgd.DirectionalAverager(
        every(2), comm, plain=["b"], outer=nesterov(), compress=localsgd.codecs.RandomK(0.3)
    ),
    "dynamic": lambda comm: localsgd.DynamicAverager(every(1), 1.0, comm),
    "dynamic, outer SGD": lambda comm: localsgd.DynamicAverager(
        every(1), 1.0, comm, outer=nesterov()
    ),
    "proportional": lambda comm: localsgd.ProportionalAverager(2, comm, clock=ticks()),
    "low rank": lambda comm: localsgd.LowRankAverager(every(2), 1, comm),
    "low rank, outer SGD": lambda comm: localsgd.LowRankAverager(
        every(2), 1, comm, outer=localsgd.outer.SGD(0.7)
    ),
    "sparse": lambda comm: localsgd.SparseAverager(every(2), localsgd.codecs.TopK(2, 8), comm),
    "sparse, 2 bits, outer Adam": lambda comm: localsgd.SparseAverager(
        every(2),
        localsgd.codecs.TopK(2, 8, values=localsgd.codecs.TwoBit(8)),
        comm,
        outer=localsgd.outer.using(optim.Adam, lr=0.1),
    ),
    "streaming": lambda comm: localsgd.StreamingAverager(
        2,
        2,
        comm,
        outer=nesterov(),
        delay=2,
        mixing=0.5,
        compress=localsgd.codecs.E3M0(8),
    ),
    "overlapped": lambda comm: localsgd.OverlappedAverager(3, 2, comm),
    "elastic": lambda comm: localsgd.ElasticAverager(every(2), comm),
    "d-psgd": lambda comm: localsgd.gossip.GossipAverager(
        every(2), localsgd.gossip.one_peer_exponential(), comm
    ),
    "push-sum": lambda comm: localsgd.gossip.PushSumAverager(
        every(2), localsgd.gossip.matrix(UNEVEN), comm
    ),
    "noloco": lambda comm: localsgd.gossip.NoLoCoAverager(every(2), comm),
    "choco": lambda comm: localsgd.gossip.ChocoAverager(
        every(2), localsgd.gossip.ring(), localsgd.codecs.TopK(2, 8), 0.3, comm
    ),
}

# Classes of ``localsgd`` and ``localsgd.torch`` with their arguments, by the name of the training.
METHODS: dict[str, tuple[str, Callable[[], Mapping[str, Any]]]] = {
    "LocalSGD": ("LocalSGD", lambda: {"period": 2}),
    "LocalSGD, momentum averaged": ("LocalSGD", lambda: {"period": 2, "state": "mean"}),
    "SlowMo": ("SlowMo", lambda: {"period": 4}),
    "DiLoCo": ("DiLoCo", lambda: {"period": 4}),
    "DiLoCo in bfloat16": ("DiLoCo", lambda: {"period": 4}),
    "StreamingDiLoCo": ("StreamingDiLoCo", lambda: {"period": 2, "fragments": 2, "delay": 1}),
    "OverlappedSGD": ("OverlappedSGD", lambda: {"period": 4, "delay": 2}),
    "EASGD": ("EASGD", lambda: {"period": 4}),
    "SCAFFOLD": ("SCAFFOLD", lambda: {"period": 2}),
    # Without ``on_time`` the result depends on how fast the machine is.
    "DecoupledDiLoCo": (
        "DecoupledDiLoCo",
        lambda: {
            "period": 2,
            "fragments": 2,
            "delay": 1,
            "on_time": True,
            "quorum": localsgd.Quorum(RANKS),
        },
    ),
}

_LOCAL = {"period": 4, "bits": 2, "outer_momentum": 0.5, "lr_factor": 0.5}
_DIRECT = {**_LOCAL, "bits": 1, "direct": True, "outer_ramp": 2, "short_flush": True}
_FOR_ADAM = {"beta1": 0.5, "beta2_root": 3, "decay_factor": 0.5, "moment_period": 2}
_MIXING = {**_DIRECT, "delay": 2, "mixing": 0.25, "beta_power": 2.0, "compensated": True}
# The settings of ``AutoSGD``, by the name of the training.
SETTINGS: dict[str, dict[int, dict[str, Any]]] = {
    "AutoSGD, synchronous": {},
    "AutoSGD, gradients in 8 bits": {0: {"bits": 8}},
    "AutoSGD, exact rounds": {0: {"period": 2}},
    "AutoSGD, compressed rounds": {0: _LOCAL},
    "AutoSGD, in the background": {0: {**_LOCAL, "fragments": 2, "delay": 2}},
    "AutoSGD, local after the save": {2: {"bits": 8}, 6: {"period": 2, "bits": 4}},
    "AutoSGD, synchronous again": {1: {"period": 2, "bits": 1}, 4: {}},
    "AutoSGD, synchronous after the save": {0: {**_LOCAL, "delay": 2}, 7: {"bits": 8}},
    "AutoSGD, direct": {0: _DIRECT},
    "AutoSGD, direct in the background": {0: {**_DIRECT, "delay": 2}},
    "AutoSGD, direct fragments": {1: {**_DIRECT, "bits": 8, "fragments": 2, "delay": 1}},
    "AutoSGD, direct, then synchronous": {0: {**_DIRECT, "bits": 2, "delay": 3}, 6: {}},
    "AutoSGD, direct with AdamW": {0: {**_DIRECT, **_FOR_ADAM, "period": 2, "delay": 2}},
    "AutoSGD, mixing": {0: _MIXING},
    "AutoSGD, continued": {0: _MIXING, 6: {**_MIXING, "period": 2, "bits": 4, "continues": True}},
    "AutoSGD, mixing with AdamW": {2: {**_MIXING, **_FOR_ADAM}},
    "AutoSGD, local at the save": {SAVED_AFTER: _MIXING},
    "AutoSGD, from 8 bits to exact after local steps": {0: _MIXING, 3: {"bits": 8}, 7: {}},
    "AutoSGD, equalized after local steps": {0: _MIXING, 6: {"bits": 8, "equalizes": True}},
}

# Inner optimizers, with their arguments except the learning rate.
OPTIMIZERS: dict[str, Mapping[str, Any]] = {
    "SGD": {"momentum": 0.5, "weight_decay": 0.125},
    "Adam": {},
    "AdamW": {},
    "Adagrad": {},
    "RMSprop": {"momentum": 0.5, "centered": True},
    "Lion": {},
    "Muon": {},
}

WEIGHED = {"every, weighed by samples", "hierarchical, weighed by samples"}
# Their state can only be saved right after a flush.
FLUSHED = {"DecoupledDiLoCo"}
# Their matrix products differ between machines in the last digits.
APPROXIMATE = {"low rank", "low rank, outer SGD", "with Muon"}


def start_of(name: str) -> np.ndarray:
    """The initial value of a parameter."""
    index = np.arange(np.prod(SHAPES[name]), dtype=np.float64)
    return ((index * 0.618034 + 0.25) % 1.0).reshape(SHAPES[name]).astype(DTYPES[name])


def target_of(name: str, rank: int, step: int) -> np.ndarray:
    """The value that a worker's gradient pulls a parameter towards in a step.

    All numbers differ, since sparse codecs may break ties differently on other processors.
    """
    index = np.arange(np.prod(SHAPES[name]), dtype=np.float64)
    phase = ord(name) * 0.1 + rank * 0.377 + step * 0.271
    return (((index * 0.754878 + phase) % 1.0) * 4 - 2).reshape(SHAPES[name]).astype(DTYPES[name])


class Worker:
    """One rank of a training with numpy.

    Attributes:
        name: the name of the training.
        training: the wrapper around optimizer and averager.
        parts: the parts of a checkpoint, the parameters first.
    """

    def __init__(self, name: str, comm: Any) -> None:
        self.name, self._rank = name, comm.rank
        params = {key: start_of(key) for key in SHAPES}
        if name.endswith("bfloat16"):
            params = {key: values.astype(BFLOAT16) for key, values in params.items()}
        self._arenas = [
            localsgd.Arena({key: params[key] for key in keys}, comm) for keys in ("ab", "c")
        ]
        self.training = self._make_training(comm)
        self.parts: dict[str, Any] = {"params": self._arenas, "training": self.training}

    def _make_training(self, comm: Any) -> Any:
        if self.name in AVERAGERS:
            inner = optim.SGD(self._arenas, lr=0.125)
            return localsgd.PostLocalSGDOptimizer(inner, AVERAGERS[self.name](comm))
        if self.name in METHODS:
            method, arguments = METHODS[self.name]
            momentum = 0.0 if method == "SCAFFOLD" else 0.5
            inner = optim.SGD(self._arenas, lr=0.125, momentum=momentum)
            return getattr(localsgd, method)(inner, comm=comm, **arguments())
        if self.name in SETTINGS:
            inner = optim.SGD(self._arenas, lr=0.125, momentum=0.5)
            if self.name.endswith("AdamW"):
                inner = optim.AdamW(self._arenas, lr=0.125)
            return localsgd.AutoSGD(inner, comm=comm, settings=SETTINGS[self.name])
        method = self.name.removeprefix("with ")
        # Muon only takes matrices.
        params = [self._arenas[0].subset(["a"])] if method == "Muon" else self._arenas
        inner = getattr(optim, method)(params, lr=0.125, **OPTIMIZERS[method])
        return localsgd.LocalSGD(inner, 2, comm=comm)

    def values(self) -> dict[str, np.ndarray]:
        """The parameters by name, as views."""
        return {key: array for arena in self._arenas for key, array in arena.items()}

    def take_steps(self, steps: range) -> None:
        """Takes local steps, which are counted from 1. Collective."""
        averager = self.training.averager
        for step in steps:
            for key, values in self.values().items():
                self._set_gradient(key, values - target_of(key, self._rank, step))
            if self.name in WEIGHED:
                averager.record_samples(self._rank + step)
            if self.name == "adacomm":
                # In torch an adapter wraps the averager.
                core = getattr(averager, "averager", averager)
                core.schedule.record_loss(8.0 / step)
            self.training.step()

    def _set_gradient(self, key: str, values: np.ndarray) -> None:
        arena = next(arena for arena in self._arenas if key in arena)
        arena.grad[key][...] = values

    def state(self) -> dict[str, Any]:
        """Copies of the parameters and of all state dicts."""
        params, *others = self.parts
        states = {name: self.parts[name].state_dict() for name in others}
        return deepcopy({params: self.values(), **states})

    def load(self, state: Mapping[str, Any]) -> None:
        """Loads what ``state`` returned. Collective."""
        params, *others = self.parts
        for key, values in self.values().items():
            values[...] = state[params][key]
        for name in others:
            self.parts[name].load_state_dict(state[name])


class EverydayWorker(Worker):
    """Adds a sampler, random streams, averaged gradients, buffers and a learning rate schedule."""

    def __init__(self, name: str, comm: Any) -> None:
        super().__init__(name, comm)
        self._sampler = localsgd.ShardSampler(100, 2, seed=7, comm=comm)
        self._streams = localsgd.RandomStreams(7, comm)
        self.parts |= {"sampler": self._sampler, "streams": self._streams}

    def _make_training(self, comm: Any) -> Any:
        statistics = {"mean": np.zeros(2), "variance": np.ones(2), "batches": np.array(0)}
        return localsgd.PostLocalSGDOptimizer(
            optim.SGD(self._arenas, lr=0.125, momentum=0.5),
            localsgd.PeriodicModelAverager(3, 2, comm),
            gradients=localsgd.GradientStage("host", comm),
            state="mean",
            buffers=localsgd.Buffers(statistics, {"variance": localsgd.Variance("mean")}, comm),
            rate=localsgd.lr.linear(8, 1.0, 0.25),
        )

    def values(self) -> dict[str, np.ndarray]:
        return {**super().values(), **self.training.buffers}

    def take_steps(self, steps: range) -> None:
        for step in steps:
            batch = next(iter(self._sampler))
            noise = self._streams.own.integers(0, 64) + self._streams.shared.integers(0, 64)
            for key, values in super().values().items():
                target = target_of(key, self._rank, step) + values.dtype.type(batch[0] / 32)
                self._set_gradient(key, values - target * values.dtype.type(noise / 64))
            buffers = self.training.buffers
            buffers["mean"][...] += batch / 64
            buffers["variance"][...] += batch / 64
            buffers["batches"][...] += 1 + self._rank
            self.training.step()


NAMES = [*AVERAGERS, *METHODS, *SETTINGS, *(f"with {name}" for name in OPTIMIZERS), "everyday"]


def begin(name: str, comm: Any) -> Worker:
    """Starts the training with this name. Collective."""
    return (EverydayWorker if name == "everyday" else Worker)(name, comm)


def train_to_save(worker: Worker) -> None:
    """Takes the steps before the state is saved. Collective."""
    worker.take_steps(range(1, SAVED_AFTER + 1))
    if worker.name in FLUSHED:
        worker.training.flush()


def train_to_end(worker: Worker) -> dict[str, np.ndarray]:
    """Takes the steps after the state was saved, and returns the final parameters. Collective."""
    worker.take_steps(range(SAVED_AFTER + 1, STOPPED_AFTER + 1))
    return {key: values.copy() for key, values in worker.values().items()}
