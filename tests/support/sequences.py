"""Random sequences of what users do, compared after each call with the formulas of ``by_hand.py``.

Two jobs run side by side, one with a method of localsgd and one with that method written out.
``LOCALSGD_SEQUENCES`` sets the number of sequences, and ``LOCALSGD_SEED`` draws other ones.
"""

from __future__ import annotations

import os
import tempfile
import warnings
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import zip_longest
from pathlib import Path

import numpy as np
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)

from localsgd import Guard, NotFiniteError, every, lr
from support.by_hand import ASYNCHRONOUS, GOSSIP, METHODS, PERIOD
from support.live_job import LiveJob, Twins
from support.situations import SHAPES, UNEVEN, first_values

SYNCHRONOUS = [method for method in METHODS if method not in ASYNCHRONOUS]
STREAMING = [it for it in SYNCHRONOUS if "treaming" in it or it in ("OverlappedSGD", "automatic")]
HIERARCHIES = [method for method in SYNCHRONOUS if "hierarchical" in method]
# What the manual excludes.
NO_LEAVING_OUT = (*STREAMING, *GOSSIP, "EASGD", "SCAFFOLD")
NO_WEIGHTS = (*GOSSIP, "SCAFFOLD")
FIXED_PERIOD = (*STREAMING, *HIERARCHIES)

LAYOUTS = st.sampled_from(["2+1", "1+1", "3", "2", "2+2", "1", "1+1+1"])
LAYERS = st.sampled_from(list(SHAPES))
RANKS = st.integers(0, 11)


@dataclass(frozen=True)
class Options:
    method: str
    state: str
    leaves_out: bool
    survives: bool
    records_samples: bool
    has_buffers: bool
    has_rate: bool


@st.composite
def options(draw):
    method = draw(st.sampled_from(SYNCHRONOUS))
    states = ["local"] if method in NO_WEIGHTS else ["local", "mean", "reset"]
    return Options(
        method,
        draw(st.sampled_from(states)),
        leaves_out=method not in NO_LEAVING_OUT and draw(st.booleans()),
        # The graph of push-sum is made for one number of workers.
        survives=method != "push-sum" and draw(st.booleans()),
        records_samples=method not in NO_WEIGHTS and draw(st.booleans()),
        # Most rounds of the automatic choice leave out the buffers.
        has_buffers=method not in (*GOSSIP, "automatic") and draw(st.booleans()),
        has_rate=draw(st.booleans()),
    )


@dataclass(frozen=True)
class Setup:
    """What the program has done to its model and training, and repeats when it resumes."""

    first: tuple[str, ...]
    added: tuple[str, ...] = ()
    frozen: frozenset[str] = frozenset()
    period: int | None = None

    @property
    def layers(self):
        return (*self.first, *self.added)


@dataclass(frozen=True)
class Saved:
    number: int
    setup: Setup
    by_hand: list = field(repr=False)


class Worker:
    """One worker of either job."""

    def __init__(self, comm, kind, options, folder, setup, *, by_hand):
        self.options, self.by_hand, self.survival = options, by_hand, None
        self.program = kind(comm, options.method, folder, by_hand=by_hand)
        self.build(setup)

    @property
    def training(self):
        return self.program.training

    def build(self, setup):
        program, chosen = self.program, self.options
        given = {} if chosen.state == "local" else {"state": chosen.state}
        given |= {"guard": Guard("leave out")} if chosen.leaves_out else {}
        given |= {"rate": lr.cosine(200)} if chosen.has_rate else {}
        given |= {"buffers": program.make_buffers()} if chosen.has_buffers else {}
        momentum = 0.0 if chosen.method == "SCAFFOLD" else 0.5
        program.wrap(program.optimizer("SGD", setup.first, lr=0.05, momentum=momentum), **given)
        for layer in setup.added:
            program.add(layer)
        self.set_period(setup.period)
        self.open_checkpoints()

    def open_checkpoints(self):
        program = self.program
        if not self.by_hand:
            self.saves = program.package.Checkpoints(
                program.folder, program.parts(), program.comm, when=every(1)
            )

    def protect(self):
        if self.options.survives and not self.by_hand:
            self.survival = self.program.package.Survival(self.training, self.saves)

    def hold(self, work):
        return work() if self.survival is None else self.survival.hold(work)

    def neighbors(self, rank):
        return list(self.program.comm.topology.neighbours(rank))

    def close(self):
        with suppress(Exception):
            self.saves.close()

    def set_period(self, period):
        if period and self.by_hand:
            averager = self.training.averager
            since_round = (averager.step - averager.first) % averager.period
            averager.first = max(0, averager.step - since_round)
            averager.period = period
        elif period:
            self.training.averager.schedule = every(period)

    def step(self, number, name, *, skips=False, has_nan=False):
        """``name`` identifies this worker, whose rank may change."""
        program = self.program
        program.random = np.random.default_rng([number, name])
        batch = program.batch() * (np.nan if has_nan else 1)
        self.training.zero_grad()
        program.backward(batch)
        if self.options.has_buffers:
            program.see(program.random.normal(size=2).astype(np.float32))
        if self.options.records_samples:
            self.training.averager.record_samples(int(program.random.integers(1, 5)))
        self.training.skip_step() if skips else self.training.step()

    def values(self):
        seen = [self.program.seen().copy()] if self.options.has_buffers else []
        return [*self.program.values(), *seen]

    def mean(self):
        if self.by_hand:
            found = self.training.averager.mean()
        elif hasattr(self.training, "mean"):
            found = self.training.mean()
        else:
            found = self.hold(lambda: self.training.averager.mean_of(self.program.averaged()))
        as_array = np.asarray if self.by_hand else self.program.as_array
        keys = enumerate(key for layer in SHAPES for key in self.program.keys(layer))
        return {number: np.array(as_array(found[key])) for number, key in keys if key in found}

    def merged(self):
        """The values with which another number of workers resumes: their mean as in a flush."""
        averager = self.training.averager
        # The values may end with a buffer, which has no key.
        keys = [key for layer in SHAPES for key in self.program.keys(layer)]
        return [
            averager.mean_now(values, averager.weights(averager.level_of(key)))
            for key, values in zip_longest(keys, self.values())
        ]

    def save(self, number):
        if self.by_hand:
            self.training.regroup()
            return self.values(), self.merged(), deepcopy(self.training.state_dict())
        self.hold(lambda: (self.saves.save(number), self.saves.wait()))
        return None

    def load(self, saved):
        self.set_period(saved.setup.period)
        self.program.prepare_load(saved.setup.frozen)
        if not self.by_hand:
            assert self.hold(self.saves.load) == saved.number
            return
        comm = self.program.comm
        of_all, merged, states = zip(*saved.by_hand, strict=True)
        values = of_all[comm.rank] if len(of_all) == comm.size else merged[0]
        if self.options.has_buffers:
            *values, self.program.seen()[...] = values
        state = self.training.resized(states)
        self.program.load((values, deepcopy(state)))

    def copy(self, setup):
        """Continues with a deep copy where there is one, else with a copy of the state."""
        # Closing reports a last save that was skipped.
        with suppress(NotFiniteError):
            self.saves.close()
        program = self.program
        if hasattr(program, "model") and not self.options.has_buffers:
            program.model, program.training = deepcopy((program.model, program.training))
            self.open_checkpoints()
            return
        saved, seen = program.save(), self.values()[-1]
        self.program = program.another()
        self.build(setup)
        self.program.prepare_load(setup.frozen)
        self.program.load(saved)
        if self.options.has_buffers:
            self.program.set_seen(seen)

    def continue_with(self, leaves):
        comm = self.program.comm = self.program.comm.split(int(leaves))
        self.training.averager.lose(comm)


class Sequences(RuleBasedStateMachine):
    """``names`` identifies the workers of the reference; ``dead`` has ended in the other job."""

    def __init__(self, kind, twin, same):
        super().__init__()
        self.kind, self.twin, self.same = kind, twin, same
        self.folder = tempfile.TemporaryDirectory()
        self.ours = self.reference = self.saved = self.dead = None
        self.count = 0

    def teardown(self):
        self.stop()
        self.folder.cleanup()

    def stop(self):
        if self.ours is not None:
            with suppress(Exception):
                self.ours.call(Worker.close)
            self.ours.close()
            self.reference.close()

    def start(self, hosts, prepare):
        self.stop()

        def job(kind, *, by_hand=False):
            folder = Path(self.folder.name, kind.__name__)
            given = {"options": self.options, "folder": folder, "setup": self.setup}
            make = partial(Worker, kind=kind, by_hand=by_hand, **given)
            return LiveJob(hosts, make, fault_tolerant=self.survives and not by_hand)

        self.ours, self.reference = job(self.kind), job(self.twin or self.kind, by_hand=True)
        if self.twin is not None:
            self.ours = Twins(self.ours, job(self.twin), self.same)
        self.dead = None

        def begin(worker):
            worker.name = worker.program.comm.rank
            prepare(worker)
            worker.protect()

        self.names = list(range(sum(map(int, hosts.split("+")))))
        self.do(begin)

    @property
    def survives(self):
        return self.options.survives

    @property
    def method(self):
        return self.options.method

    def do(self, call, *, follows_first=False, equal=False):
        """Makes a call in both jobs, and compares them; returns the results of both.

        When localsgd notices a lost worker or a frozen layer is not specified, so the reference
        follows it in that.
        """

        def ours(worker):
            found = call(worker)
            return found, worker.values(), worker.program.comm.size, worker.program.has_followed()

        def reference(worker):
            if has_followed and follows_first:
                worker.training.follow()
            # A worker that has ended takes local steps until the others notice it.
            found = call(worker)
            if has_followed and not follows_first:
                worker.training.follow()
            worker.training.regroup()
            return found, worker.values()

        results, found, sizes, followed = zip(*self.ours.call(ours), strict=True)
        has_followed = followed[0]
        if sizes[0] < len(self.names):
            self.notice_loss()
        expected, wanted = zip(*self.living(self.reference.call(reference)), strict=True)
        for own, values in zip(found, wanted, strict=True):
            assert not equal or all(map(np.array_equal, own, found[0]))
            assert_close(own, values)
        self.has_nan = [not all(np.isfinite(each).all() for each in own) for own in found]
        return results, expected

    def living(self, results):
        return [each for name, each in zip(self.names, results, strict=True) if name != self.dead]

    def notice_loss(self):
        self.reference.call(lambda worker: worker.continue_with(worker.name == self.dead))
        self.reference.dismiss(self.names.index(self.dead))
        self.names.remove(self.dead)
        self.dead = None

    def name_of(self, rank):
        names = self.living(self.names)
        return names[rank % len(names)]

    def number(self):
        self.count += 1
        return self.count

    def step(self, skipping=(), with_nan=()):
        number = self.number()

        def step(worker):
            name = worker.name
            worker.step(number, name, skips=name in skipping, has_nan=name in with_nan)

        self.do(step)

    @initialize(
        chosen=options(),
        hosts=LAYOUTS,
        first=st.sampled_from([("head", "a"), tuple(SHAPES), ("b", "head", "body")]),
        frozen=st.sampled_from([(), ("head",)]),
    )
    def begin(self, chosen, hosts, first, frozen):
        self.options, self.setup = chosen, Setup(first, frozen=frozenset(frozen))
        self.start(hosts, lambda worker: worker.program.freeze(*frozen))

    @rule(count=st.integers(1, 7))
    def steps(self, count):
        for _ in range(count):
            self.step()

    @rule(ranks=st.sets(RANKS, min_size=1, max_size=3))
    def skip(self, ranks):
        self.step(skipping={*map(self.name_of, ranks)})

    @rule()
    def flush(self):
        self.do(lambda worker: worker.training.flush(), equal=True)

    @rule()
    def mean(self):
        for found, wanted in zip(*self.do(Worker.mean, follows_first=True), strict=True):
            assert_close([found[number] for number in wanted], wanted.values())

    @rule()
    def save(self):
        number = self.number()
        _, by_hand = self.do(lambda worker: worker.save(number))
        # While a worker has NaN, the save is skipped, and a load finds the previous one.
        if not any(self.has_nan):
            self.saved = Saved(number, self.setup, by_hand)

    @rule(hosts=st.none() | LAYOUTS, saves_first=st.booleans())
    def resume(self, hosts, saves_first):
        """Without ``hosts``, on those that the job has now."""
        if saves_first or self.saved is None:
            self.save()
        if self.saved is None:
            return
        if hosts is None:
            sizes = self.ours.call(lambda worker: [*map(len, worker.program.comm.topology.hosts)])
            hosts = "+".join(map(str, sizes[0]))
        self.setup = self.saved.setup
        self.start(hosts, lambda worker: worker.load(self.saved))

    @precondition(lambda self: self.can_go_back)
    @rule()
    def go_back(self):
        self.setup = self.saved.setup
        self.do(lambda worker: worker.load(self.saved))

    @property
    def can_go_back(self):
        if self.saved is None or self.saved.setup.layers != self.setup.layers:
            return False
        return self.saved.setup.period is not None or self.setup.period is None

    @precondition(lambda self: self.can_go_back and self.dead is None)
    @precondition(lambda self: not self.options.leaves_out)
    @precondition(lambda self: self.method not in (*GOSSIP, *HIERARCHIES))
    @rule(rank=RANKS, count=st.integers(1, 6))
    def go_back_after_nan(self, rank, count):
        """Whether or not a round has raised its error yet."""
        name = self.name_of(rank)

        def diverge(worker):
            with suppress(NotFiniteError):
                for _ in range(count):
                    worker.step(0, worker.name, has_nan=worker.name == name)

        self.ours.call(diverge)
        self.go_back()

    @precondition(lambda self: self.options.leaves_out and len(self.has_nan) > 1)
    @precondition(lambda self: not any(self.has_nan))
    @rule(rank=RANKS)
    def nan(self, rank):
        self.step(with_nan={self.name_of(rank)})

    @rule(layer=LAYERS)
    def freeze_or_unfreeze(self, layer):
        frozen = self.setup.frozen ^ {layer}
        if layer not in self.setup.layers or frozen == set(self.setup.layers):
            return
        self.setup = replace(self.setup, frozen=frozen)

        def change(worker):
            worker.training.zero_grad()
            (worker.program.freeze if layer in frozen else worker.program.unfreeze)(layer)

        self.do(change)

    @precondition(lambda self: len(self.setup.layers) < len(SHAPES))
    @rule()
    def add_a_group(self):
        layer = next(layer for layer in SHAPES if layer not in self.setup.layers)
        self.setup = replace(self.setup, added=(*self.setup.added, layer))

        def add(worker):
            worker.program.add(layer)
            worker.program.clear_gradients(layer)

        self.do(add)

    @rule(replaces=st.booleans())
    def restart(self, replaces):
        number, replaces = self.number(), replaces or any(self.has_nan)

        def restart(worker):
            if replaces:
                values = [each for layer in SHAPES for each in first_values(layer, number)]
                worker.program.set_values(values)
                if worker.options.leaves_out:
                    worker.training.optim.state.clear()
            worker.training.restart()

        self.do(restart)

    @precondition(lambda self: not self.survives)
    @rule()
    def copy(self):
        self.do(lambda worker: worker.by_hand or worker.copy(self.setup))

    @precondition(lambda self: not self.survives and self.method not in UNEVEN)
    @rule(counts=st.lists(st.integers(0, 9), min_size=4, max_size=4))
    def uneven(self, counts):
        numbers = [self.number() for _ in range(max(counts))]

        def epoch(worker):
            with worker.training.uneven():
                for number in numbers[: counts[worker.name]]:
                    worker.step(number, worker.name)

        self.do(epoch, equal=True)

    @precondition(lambda self: self.survives and self.dead is None and not any(self.has_nan))
    @rule(rank=RANKS)
    def lose_a_worker(self, rank):
        """Only one with a neighbor, which can read its part of the state."""
        rank %= len(self.names)
        if len(self.ours.call(lambda worker: worker.neighbors(rank))[0]) > 1:
            self.ours.lose(rank)
            self.dead = self.names[rank]
            del self.has_nan[rank]

    @precondition(lambda self: self.method not in FIXED_PERIOD)
    @rule(period=st.sampled_from([2, 3, PERIOD, 6]))
    def new_period(self, period):
        self.setup = replace(self.setup, period=period)
        self.do(lambda worker: worker.set_period(period))


def assert_close(found, wanted):
    for values, reference in zip(found, wanted, strict=True):
        # The references round in another order, and momentum adds that up.
        np.testing.assert_allclose(values, reference, atol=1e-4, rtol=1e-4)


def check_sequences(kind, count, *, twin=None, same=None, first_seed=0):
    """With ``twin``, a third job runs that program, and ``same`` compares the results."""
    how = settings(
        max_examples=int(os.environ.get("LOCALSGD_SEQUENCES", count)),
        stateful_step_count=16,
        database=None,
        suppress_health_check=list(HealthCheck),
        # Shrinking would take many minutes.
        phases=[Phase.generate],
        report_multiple_bugs=False,
    )

    @seed(first_seed + int(os.environ.get("LOCALSGD_SEED", 0)))
    def machine():
        return Sequences(kind, twin, same)

    with warnings.catch_warnings():
        for expected in ("the checkpoint was saved by", ".*NaN or infinity", "invalid value"):
            warnings.filterwarnings("ignore", expected)
        run_state_machine_as_test(machine, settings=how)
