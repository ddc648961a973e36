"""Every method written out by hand, parameter by parameter, next to the way to make it.

The references use nothing of localsgd but ``gather`` and ``collect``, and the matrices of graphs.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import contextmanager
from copy import deepcopy
from functools import partial

import numpy as np

import localsgd
from localsgd import codecs, every, gossip, optim, outer

PERIOD = 4
LOSSLESS = codecs.TopK(1, 1)


def mean(values, weights):
    """Exact if all are equal."""
    return values[0] + np.average(values - values[0], axis=0, weights=weights).astype(values.dtype)


def of_senders(deltas, weights):
    senders = np.tensordot(weights, deltas != 0, 1)
    return np.tensordot(weights, deltas, 1) / np.where(senders, senders, 1)


def unit(values):
    return values / (np.linalg.norm(values) or 1)


def by_direction(deltas, weights):
    length = np.average([np.linalg.norm(delta) for delta in deltas], weights=weights)
    return length * unit(mean(np.array([unit(delta) for delta in deltas]), weights))


# Outer optimizers: from a parameter's state and delta to what is subtracted from its anchor.


def no_outer(state, delta):
    return delta


def nesterov(state, delta, lr=0.7):
    state["m"] = 0.9 * state["m"] + delta
    return lr * (delta + 0.9 * state["m"])


def restarting(state, delta):
    if state["rounds"] % 2:
        state["m"] = 0.0
    return nesterov(state, delta)


def heavy_ball(state, delta):
    state["m"] = 0.6 * state["m"] + delta
    return state["m"]


def slowmo(state, delta):
    state["m"] = 0.6 * state["m"] + delta / state["rate"]
    return state["rate"] * state["m"]


def adam(state, delta):
    state["m"] = 0.9 * state["m"] + 0.1 * delta
    state["v"] = 0.999 * state["v"] + 0.001 * delta**2
    first, second = (state[k] / (1 - b ** state["rounds"]) for k, b in (("m", 0.9), ("v", 0.999)))
    return 0.1 * first / (np.sqrt(second) + 0.1)


def heloco(state, delta):
    length, reach = np.linalg.norm(delta), np.linalg.norm(state["m"])
    if length and reach:
        along, trust = unit(state["m"]), length / (length + 3 * reach)
        cosine = np.sum(unit(delta) * along)
        if cosine < 0:
            delta = delta + cosine * trust / 2 * np.sum(delta * along) * along
        elif cosine < 0.2:
            share = trust * (1 - cosine)
            delta = length * unit((1 - share) * unit(delta) + share * along)
    state["m"] = 0.9 * state["m"] + 0.1 * delta
    return 0.7 * (delta + 0.9 * state["m"])


class Periodic:
    """One worker's rounds. ``params`` are views, and ``states`` their states, by the same keys."""

    hosts_are_due = False

    def __init__(self, comm, outer=no_outer, merge=mean, first=PERIOD):
        self.comm, self.outer, self.merge, self.first = comm, outer, merge, first
        self.params, self.states, self.rates = {}, {}, []
        self.step, self.is_uneven, self.frozen = 0, False, set()

    def of_all(self, values):
        found = self.comm.gather(np.array(values, np.float32).reshape(-1))
        return np.array(found).reshape(-1, *np.shape(values))

    def weights(self, state, level="world"):
        """Within uneven(), workers that have taken no step since the last round do not count."""
        worked = self.comm.collect(float(state.pop(level, 0)))
        return np.array(worked if self.is_uneven and any(worked) else [1.0] * self.comm.size)

    def follow(self, params, frozen=()):
        """Called before each local step."""
        frozen, self.frozen = set(frozen) - self.frozen, set(frozen)
        if self.params and (frozen or params.keys() != self.params.keys()):
            self.before_change(params)
        for key, values in self.params.items():
            if key not in params or key in frozen:
                values[...] = mean(self.of_all(values), None)
                self.states.pop(key, None)
        self.params = params
        for key, values in params.items():
            if key not in self.states:
                self.states[key] = defaultdict(float, anchor=mean(self.of_all(values), None))
                self.start(values, self.states[key])

    def before_change(self, params):
        pass

    def start(self, values, state):
        pass

    def pairs(self):
        return [(values, self.states[key]) for key, values in self.params.items()]

    def count(self, rate, *, works=True):
        """Called after each local step."""
        if self.is_uneven and works:
            self.comm.collect(True)
        self.step += 1
        self.rates.append(rate)
        for state in self.states.values() if works else ():
            state["world"] = state["host"] = 1
        self.after_step()

    @property
    def is_due(self):
        return (self.step - self.first) % PERIOD == 0

    def after_step(self):
        if self.is_due:
            for values, state in self.pairs():
                values[...] = self.round(values, state)
            self.rates = []

    def round(self, values, state):
        delta = self.merge(self.of_all(state["anchor"] - values), self.weights(state))
        state.update(rounds=state["rounds"] + 1, rate=np.mean(self.rates), host=0)
        state["anchor"] = (state["anchor"] - self.outer(state, delta)).astype(np.float32)
        return state["anchor"]

    def flush(self):
        for values, state in self.pairs():
            values[...], state["host"] = mean(self.of_all(values), self.weights(state)), 0

    def restart(self):
        self.params, self.states = {}, {}

    @contextmanager
    def uneven(self, rate):
        """``rate`` returns the learning rate of the next step."""
        self.is_uneven = True
        yield
        while any(self.comm.collect(False)):
            self.count(rate(), works=False)
        self.flush()
        self.is_uneven = False

    def shrink(self, comm):
        """Continues with fewer workers, after a flush."""
        for _, state in self.pairs() if comm.size < self.comm.size else ():
            state.update({name: mean(self.of_all(state[name]), None) for name in sorted(state)})
        self.comm = comm

    def lose(self, comm):
        """Continues with the remaining workers."""
        self.comm = comm

    def save(self, keys):
        """Everything, with the states of the parameters with these keys."""
        rest = {k: v for k, v in vars(self).items() if k not in ("comm", "params", "states")}
        return deepcopy((rest, [self.states.get(key) for key in keys]))

    def load(self, saved, params):
        rest, states = deepcopy(saved)
        vars(self).update(rest)
        self.states = {key: state for key, state in zip(params, states, strict=True) if state}
        self.params = {key: params[key] for key in self.states}


class Hierarchy(Periodic):
    """Hosts average after steps 3, 7, …, all workers after steps 1, 5, …."""

    @property
    def hosts_are_due(self):
        return self.step % PERIOD == 3

    def after_step(self):
        super().after_step()
        near = np.isin(range(self.comm.size), self.comm.topology.neighbours(self.comm.rank))
        for values, state in self.pairs() if self.hosts_are_due else ():
            weights = self.weights(state, "host") * near
            found = self.of_all(values)
            if weights.any():
                values[...] = mean(found[weights > 0], weights[weights > 0])


class Elastic(Periodic):
    def round(self, values, state):
        center = state["anchor"]
        state["anchor"] = center + 0.9 * (mean(self.of_all(values), self.weights(state)) - center)
        return values - 0.3 * (values - center)


class Scaffold(Periodic):
    # Parameters that rounds average, but that are not trained.
    idle = ()

    def follow(self, params, frozen=()):
        """Like the state of the inner optimizer, a control variate outlasts a frozen phase."""
        former = dict(self.states)
        super().follow(params, frozen)
        self.states.update(former)

    def correct(self, rate):
        """Called after a step that was not skipped."""
        for key in self.params.keys() - self.idle:
            self.params[key] += rate * self.states[key]["control"]

    def round(self, values, state):
        found = mean(self.of_all(values), None)
        if any(state is self.states[key] for key in self.idle):
            state["control"] = 0.0
        elif self.rates:
            state["control"] = state["control"] + (found - values) / sum(self.rates)
            # It is c_i - c, where c is the mean of all current workers.
            state["control"] -= mean(self.of_all(state["control"]), None)
        return found

    def flush(self):
        for values, state in self.pairs():
            values[...] = self.round(values, state)
        self.rates = []

    def restart(self):
        """Control variates describe the data, so they stay."""


class Streaming(Periodic):
    """Results arrive a step later. With one fragment a worker keeps that step, else it mixes."""

    def __init__(self, comm, outer=no_outer, merge=mean, fragments=2):
        super().__init__(comm, outer, merge)
        self.fragments = fragments

    def after_step(self):
        self.arrive()
        filled = [0] * self.fragments
        for values, state in sorted(self.pairs(), key=lambda pair: -pair[0].size):
            fragment = filled.index(min(filled))
            filled[fragment] += values.size
            if self.step % PERIOD == fragment * PERIOD // self.fragments:
                former = deepcopy(state)
                state["away"] = values.copy(), self.round(values, state), former

    def lose(self, comm):
        """Running rounds are canceled."""
        self.comm = comm
        self.states = {k: of["away"][2] if "away" in of else of for k, of in self.states.items()}

    def arrive(self):
        for values, state in self.pairs():
            if "away" in state:
                before, result, _ = state.pop("away")
                values += result - before if self.fragments == 1 else (result - values) / 2

    def before_change(self, params):
        self.arrive()

    def flush(self):
        self.arrive()
        super().flush()


class OnTime(Streaming):
    """Asynchronous training in which every merge arrives on time."""

    def before_change(self, params):
        self.flush()
        self.restart()
        for values in params.values():
            values[...] = mean(self.of_all(values), None)


def lopsided(size):
    """Only the columns sum to 1."""
    weights = np.eye(size) + np.arange(1, size + 1)[:, None]
    return gossip.matrix(weights / weights.sum(axis=0))


class Gossip(Periodic):
    def __init__(self, comm):
        super().__init__(comm)
        self.mixed, self.weight = 0, 1.0

    def graph(self):
        return gossip.one_peer_exponential()

    def mix(self, values):
        row = self.graph().matrix(self.comm.size, self.mixed)[self.comm.rank]
        return np.tensordot(row, self.of_all(values), 1)

    def after_step(self):
        super().after_step()
        self.mixed += self.is_due

    def round(self, values, state):
        return self.mix(values)


class PushSum(Gossip):
    def graph(self):
        return lopsided(self.comm.size)

    def start(self, values, state):
        state["anchor"] = values.copy()

    def numerator(self, values, state):
        return self.weight * state["anchor"] + values - state["anchor"]

    def round(self, values, state):
        state["anchor"] = self.mix(self.numerator(values, state)) / self.mix(self.weight)
        return state["anchor"]

    def after_step(self):
        super().after_step()
        if self.is_due:
            self.weight = self.mix(self.weight)

    def flush(self):
        for values, state in self.pairs():
            values[...] = state["anchor"] = mean(self.of_all(self.numerator(values, state)), None)
        self.weight = 1.0


class NoLoCo(Gossip):
    def graph(self):
        return gossip.random_pairs(0)

    def round(self, values, state):
        slow = state["anchor"]
        state["m"] = 0.5 * state["m"] + 0.7 * self.mix(values - slow)
        state["m"] += 0.4 * (self.mix(slow) - slow)
        state["anchor"] = slow + state["m"]
        return state["anchor"]


class Choco(Gossip):
    def graph(self):
        return gossip.ring()

    def round(self, values, state):
        state["anchor"] = values + 0.3 * (self.mix(state["anchor"]) - state["anchor"])
        return state["anchor"]


def front_door(name, **own):
    """Makes a method of ``localsgd`` or ``localsgd.torch``, which is the package."""
    return lambda package, inner, comm, **options: getattr(package, name)(
        inner, PERIOD, comm=comm, **own, **options
    )


def averager(kind, *arguments, **own):
    return lambda package, inner, comm, **options: package.PostLocalSGDOptimizer(
        inner, kind(*arguments, comm=comm, **deepcopy(own)), **options
    )


def on_time(comm):
    return {"on_time": True, "quorum": localsgd.Quorum(comm.size), "mixing": 0.5}


def decoupled_diloco(package, inner, comm, **options):
    return package.DecoupledDiLoCo(inner, PERIOD, 2, comm=comm, **on_time(comm), **options)


def decoupled(comm, **options):
    return localsgd.DecoupledAverager(PERIOD, 2, comm, **options, **on_time(comm))


def push_sum(comm):
    return gossip.PushSumAverager(every(PERIOD), lopsided(comm.size), comm)


EVERY, LEVELS = every(PERIOD), {2: "host", PERIOD: "world"}
NESTEROV = outer.SGD(0.7, momentum=0.9, nesterov=True)
RESTARTS = outer.SGD(0.7, momentum=0.9, nesterov=True, restart=2)
ADAM = outer.using(optim.Adam, lr=0.1, eps=0.1)
SPARSE = partial(localsgd.SparseAverager, codec=LOSSLESS)
periodic = partial(averager, localsgd.ModelAverager, EVERY)
streaming = partial(averager, localsgd.StreamingAverager, PERIOD, 2, delay=1, mixing=0.5)

# By name: what makes the training, and what makes its reference.
METHODS = {
    "LocalSGD": (front_door("LocalSGD"), Periodic),
    "DiLoCo": (front_door("DiLoCo"), partial(Periodic, outer=nesterov)),
    "SlowMo": (front_door("SlowMo"), partial(Periodic, outer=slowmo)),
    "EASGD": (front_door("EASGD", alpha=0.3), Elastic),
    "SCAFFOLD": (front_door("SCAFFOLD"), Scaffold),
    "OverlappedSGD": (front_door("OverlappedSGD"), partial(Streaming, fragments=1)),
    "StreamingDiLoCo": (
        front_door("StreamingDiLoCo"),
        partial(Streaming, outer=partial(nesterov, lr=0.4), fragments=4),
    ),
    "DecoupledDiLoCo": (decoupled_diloco, partial(OnTime, outer=nesterov)),
    "compressed": (front_door("DiLoCo", compress=LOSSLESS), partial(Periodic, outer=nesterov)),
    "post-local": (averager(localsgd.PeriodicModelAverager, PERIOD), partial(Periodic, first=1)),
    "hierarchical": (
        averager(localsgd.HierarchicalModelAverager, LEVELS, outer=NESTEROV),
        partial(Hierarchy, outer=nesterov, first=1),
    ),
    "dynamic": (averager(localsgd.DynamicAverager, EVERY, 0.0), Periodic),
    "proportional": (averager(localsgd.ProportionalAverager, PERIOD, clock=lambda: 0.0), Periodic),
    "outer Adam": (periodic(outer=ADAM), partial(Periodic, outer=adam)),
    "restarts": (periodic(outer=RESTARTS), partial(Periodic, outer=restarting)),
    "streaming restarts": (streaming(outer=RESTARTS), partial(Streaming, outer=restarting)),
    "asynchronous restarts": (
        averager(decoupled, outer=RESTARTS),
        partial(OnTime, outer=restarting),
    ),
    "HeLoCo": (periodic(outer=outer.HeLoCo()), partial(Periodic, outer=heloco)),
    "streaming HeLoCo": (streaming(outer=outer.HeLoCo()), partial(Streaming, outer=heloco)),
    "asynchronous HeLoCo": (
        averager(decoupled, outer=outer.HeLoCo()),
        partial(OnTime, outer=heloco),
    ),
    "sparse": (averager(SPARSE, EVERY), partial(Periodic, merge=of_senders)),
    # Exact for the small matrices of these tests.
    "low rank": (
        averager(localsgd.LowRankAverager, EVERY, 4, outer=ADAM),
        partial(Periodic, outer=adam),
    ),
    "directional": (
        averager(localsgd.DirectionalAverager, EVERY, outer=NESTEROV),
        partial(Periodic, outer=nesterov, merge=by_direction),
    ),
    "streaming directional": (
        streaming(merge=localsgd.DirectionalAverager, outer=ADAM),
        partial(Streaming, outer=adam, merge=by_direction),
    ),
    "hierarchical sparse": (
        averager(localsgd.HierarchicalModelAverager, LEVELS, merge=SPARSE),
        partial(Hierarchy, merge=of_senders, first=1),
    ),
    "D-PSGD": (averager(gossip.GossipAverager, EVERY, gossip.one_peer_exponential()), Gossip),
    "push-sum": (averager(push_sum), PushSum),
    "NoLoCo": (averager(gossip.NoLoCoAverager, EVERY, pull=0.4), NoLoCo),
    "CHOCO": (averager(gossip.ChocoAverager, EVERY, gossip.ring(), LOSSLESS, 0.3), Choco),
}
WITHOUT_ANCHOR = ("LocalSGD", "SCAFFOLD", "post-local", "proportional", "D-PSGD")
GOSSIP = ("D-PSGD", "push-sum", "NoLoCo", "CHOCO")
ASYNCHRONOUS = ("DecoupledDiLoCo", "asynchronous restarts", "asynchronous HeLoCo")
