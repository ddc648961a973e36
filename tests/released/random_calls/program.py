"""A training that is drawn from a seed: its model, its averager, and what calls the averager."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

import ml_dtypes
import numpy as np

import localsgd
from released.random_calls import parts

SHAPES = {
    "one": [(5,)],
    "small": [(3, 4), (3,), (2, 2)],
    "odd": [(2, 3, 2), (), (0,), (1,)],
    "many": [(number + 1, 2) for number in range(13)],
    "medium": [(64, 130), (33,), (2050,)],
    "large": [(600, 513), (7,), (70001,)],
}
DTYPES = {
    "float32": [np.float32],
    "float64": [np.float64],
    "mixed": [np.float32, np.float64],
    "halves": [np.float16, np.float32, ml_dtypes.bfloat16],
}
OPTIONS = {
    "outer": lambda: {"outer": localsgd.outer.SGD(0.7, momentum=0.5, nesterov=True)},
    "outer Adam": lambda: {"outer": localsgd.outer.Adam(0.1)},
    "int8": lambda: {"compress": localsgd.codecs.Int8(8)},
    "bfloat16": lambda: {"compress": localsgd.codecs.BFLOAT16},
    "no guard": lambda: {"guard": None},
    "leave out": lambda: {"guard": localsgd.Guard("leave out")},
    "verify": lambda: {"guard": localsgd.Guard(verify=localsgd.every(2))},
}
WRAPPER_OPTIONS = {
    "gradients": lambda comm: {"gradients": localsgd.GradientStage(comm=comm)},
    "mean state": lambda comm: {"state": "mean"},
    "reset state": lambda comm: {"state": "reset"},
    "rate": lambda comm: {"rate": localsgd.lr.linear(20, 1.0, 0.25)},
    "buffers": lambda comm: {"buffers": localsgd.Buffers({"mean": np.zeros(2)}, comm=comm)},
}


@dataclass(frozen=True)
class Recipe:
    """The choices for a training, which are the same on all ranks."""

    caller: str
    tree: str
    shapes: str
    dtypes: str
    makes_new_arrays: bool
    averager: str
    period: int
    warmup: int
    mixin: str | None
    options: list[str]
    wrapper_options: list[str]
    optimizer: str

    @classmethod
    def draw(cls, random: Random) -> Recipe:
        tree = random.choice(["list", "list", "dict", "nested", "arenas", "arenas"])
        callers = ["averager", "averager", "wrapper", "wrapper", "subclass"]
        wrapper_options = ["rate", "buffers"]
        if tree == "arenas":
            callers += ["LocalSGD"] * 3
            wrapper_options = list(WRAPPER_OPTIONS)
        return cls(
            caller=random.choice(callers),
            tree=tree,
            shapes=random.choices(list(SHAPES), [6, 20, 6, 3, 4, 1])[0],
            dtypes=random.choice(list(DTYPES)),
            makes_new_arrays=random.random() < 0.4,
            averager=random.choice([*["periodic", "hierarchical"] * 4, *parts.SCHEDULES]),
            period=random.choice([1, 2, 2, 3, 3, 4]),
            warmup=random.choice([0, 0, 0, 1, 5]),
            mixin=random.choice([*[None] * 8, *parts.AVERAGER_MIXINS]),
            options=random.sample(list(OPTIONS), random.choice([0, 0, 0, 1, 1, 2])),
            wrapper_options=random.sample(wrapper_options, random.choice([0, 0, 1, 2])),
            optimizer=random.choice(["SGD", "Adam"]),
        )


class Model:
    """Arrays by name, which begin equal on all ranks, and then drift apart."""

    def __init__(self, recipe, comm):
        self.recipe = recipe
        self.random = Random(comm.rank)
        dtypes = DTYPES[recipe.dtypes]
        self.arrays = {}
        for index, shape in enumerate(SHAPES[recipe.shapes]):
            values = np.random.default_rng(index).random(shape)
            # Names that are not in their sorted order.
            self.arrays[f"{'wbs'[index % 3]}{index}"] = values.astype(dtypes[index % len(dtypes)])
        self.arenas = []
        for dtype in dtypes if recipe.tree == "arenas" else ():
            if part := {key: array for key, array in self.arrays.items() if array.dtype == dtype}:
                self.arenas.append(localsgd.Arena(part, comm))
                self.arrays.update(self.arenas[-1].items())
        self._list = []

    def params(self):
        """The list and the dict are always the same object; a nested tree is always new."""
        if self.arenas:
            return self.arenas if len(self.arenas) > 1 else self.arenas[0]
        if self.recipe.tree == "dict":
            return self.arrays
        self._list[:] = self.arrays.values()
        if self.recipe.tree == "list":
            return self._list
        first, *others = self._list
        return {"top": first, "layers": (others, None)} if others else first

    def descend(self, lr):
        for key, array in self.arrays.items():
            if not isinstance(array, np.ndarray) or not array.flags.writeable:
                continue
            values = array - lr * (array - self.random.random())
            if self.recipe.makes_new_arrays and not self.arenas:
                self.arrays[key] = np.asarray(values, array.dtype)
            else:
                array[...] = values

    def set_gradients(self):
        for arena in self.arenas:
            arena.grad.flat[:] = arena.flat - self.random.random()
        return 1.0


class Program:
    """One rank of a training.

    Attributes:
        random: draws the same on all ranks.
        training: the wrapper, or the averager if the program calls that itself.
        seen: what steps have returned and observers have seen during the current call.
    """

    def __init__(self, recipe, comm, random, folder):
        self.recipe = recipe
        self.comm = comm
        self.random = random
        self.folder = folder
        self.model = Model(recipe, comm)
        self.is_wrapped = recipe.caller != "averager"
        self.records_samples = False
        self.sampler = None
        self.telemetry = None
        self.saved = None
        self.seen = []
        self.originals = []
        self.training = None

    @property
    def averager(self):
        return self.training.averager if self.is_wrapped else self.training

    def build(self):
        """Makes new objects for the same model."""
        recipe = self.recipe
        options = {}
        for name in recipe.options:
            options |= OPTIONS[name]()
        if not self.is_wrapped:
            self.training = self._new_averager(options)
            return
        if not self.model.arenas:
            inner = parts.OwnOptimizer(self.model)
        elif recipe.optimizer == "SGD":
            inner = localsgd.optim.SGD(self.model.arenas, lr=0.125, momentum=0.5)
        else:
            inner = localsgd.optim.Adam(self.model.arenas, lr=0.125)
        extras = {}
        for name in recipe.wrapper_options:
            extras |= WRAPPER_OPTIONS[name](self.comm)
        if recipe.caller == "LocalSGD":
            options |= {"warmup_steps": recipe.warmup, **extras}
            self.training = localsgd.LocalSGD(inner, recipe.period, **options)
            return
        kind = localsgd.PostLocalSGDOptimizer
        if recipe.caller == "subclass":
            kind = type("OwnWrapper", (parts.Flushing, kind), {})
        self.training = kind(inner, self._new_averager(options), **extras)

    def _new_averager(self, options):
        recipe = self.recipe
        if recipe.averager == "periodic":
            kind = localsgd.PeriodicModelAverager
            args = [recipe.period, recipe.warmup]
        elif recipe.averager == "hierarchical":
            kind = localsgd.HierarchicalModelAverager
            size = 2 if self.comm.size == 4 and recipe.period == 2 else "host"
            args = [{recipe.period: size, 2 * recipe.period: "world"}, recipe.warmup]
        else:
            kind = localsgd.ModelAverager
            args = [parts.SCHEDULES[recipe.averager](recipe.period, recipe.warmup)]
        if recipe.mixin:
            kind = type("OwnAverager", (parts.AVERAGER_MIXINS[recipe.mixin], kind), {})
        return kind(*args, self.comm, **options)

    def step(self):
        averager = self.averager
        if self.sampler is not None:
            next(iter(self.sampler))
        if self.records_samples:
            averager.record_samples((self.comm.rank + averager.step) % 4)
        if isinstance(averager.schedule, localsgd.AdaComm):
            averager.schedule.record_loss(8 / (1 + averager.step))
        if self.is_wrapped:
            if self.training.buffers is not None:
                self.training.buffers["mean"][...] += self.comm.rank
            self.model.set_gradients()
            self.seen.append(self.training.step())
        else:
            self.model.descend(0.125)
            self.seen.append(averager.average_parameters(self.model.params()))

    def set_array(self, key, array):
        """Replaces or adds a plain array; None removes it."""
        self.model.arrays[key] = array
        if array is None:
            del self.model.arrays[key]
        if self.is_wrapped:
            self.training.param_groups[0]["params"] = self.model.params()
