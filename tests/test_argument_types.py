"""Numbers of numpy and containers of configuration libraries count as numbers and containers.

Each case is called once with Python's types and once with others, and must give the same.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import partial

import numpy as np
import pytest

import localsgd as sgd
from localsgd import arrays, codecs, gossip, lr, optim, outer, simulate
from localsgd.operations.telemetry import read_runs
from localsgd.store import flattened


class ConfiguredList(Sequence):
    """Like OmegaConf's ListConfig: a sequence, but neither a list nor a tuple."""

    def __init__(self, entries):
        self._entries = list(entries)

    def __getitem__(self, index):
        return self._entries[index]

    def __len__(self):
        return len(self._entries)


class ConfiguredDict(Mapping):
    """Like OmegaConf's DictConfig."""

    def __init__(self, entries):
        self._entries = dict(entries)

    def __getitem__(self, key):
        return self._entries[key]

    def __iter__(self):
        return iter(self._entries)

    def __len__(self):
        return len(self._entries)


def plain(value):
    return value


def of_numpy(value):
    """With the smallest type of integers, in which arithmetic overflows soonest."""
    if type(value) is int:
        return np.min_scalar_type(value).type(value)
    if type(value) in (bool, float):
        return np.array(value)[()]
    if type(value) in (list, tuple):
        is_flat = all(type(entry) in (int, float, str) for entry in value)
        return np.array(value) if is_flat else [of_numpy(entry) for entry in value]
    if type(value) is dict:
        return {of_numpy(key): of_numpy(entry) for key, entry in value.items()}
    return value


def configured(value):
    if type(value) in (list, tuple):
        return ConfiguredList(map(configured, value))
    if type(value) is dict:
        return ConfiguredDict({key: configured(entry) for key, entry in value.items()})
    return value


def calling(convert):
    """``call(function, *arguments)``, which converts the arguments."""

    def call(function, /, *args, **kwargs):
        return function(*map(convert, args), **{key: convert(x) for key, x in kwargs.items()})

    return call


KINDS = pytest.mark.parametrize("convert", [of_numpy, configured])
PLAN = [["a"], ["b"]]


def inner(params):
    return optim.SGD(params, lr=0.1)


def averaged(make):
    return lambda c, p: sgd.PostLocalSGDOptimizer(inner(p), make(c))


def stepped(kind, **options):
    return lambda c, p: sgd.LocalSGD(c(kind, p, **options), 2)


def scheduled(kind, *args, **options):
    return averaged(lambda c: sgd.ModelAverager(c(kind, *args, **options)))


def with_option(name, kind, *args, **options):
    return averaged(lambda c: sgd.ModelAverager(sgd.every(2), **{name: c(kind, *args, **options)}))


def with_rate(kind, *args, **options):
    return lambda c, p: sgd.LocalSGD(inner(p), 2, rate=c(kind, *args, **options))


def method(kind, *args, **options):
    return lambda c, p: c(kind, inner(p), *args, **options)


def averager(kind, *args, **options):
    return averaged(lambda c: c(kind, *args, **options))


def every_second(kind, *args, **options):
    return averaged(lambda c: c(kind, sgd.every(2), *args, **options))


def stopped():
    return 0.0


TRAININGS = {
    "LocalSGD": method(sgd.LocalSGD, 2, synchronous_steps=1, error_feedback=False),
    "state": lambda c, p: c(
        sgd.LocalSGD, optim.Adam(p, lr=0.1), 2, state={"exp_avg": sgd.every(2)}
    ),
    "DiLoCo": method(sgd.DiLoCo, 2, outer_lr=0.5, outer_momentum=0.5),
    "StreamingDiLoCo": method(sgd.StreamingDiLoCo, 4, 2, delay=1, mixing=0.5),
    "StreamingDiLoCo with a plan": method(sgd.StreamingDiLoCo, 4, PLAN),
    "more fragments than arrays": method(sgd.StreamingDiLoCo, 200, 3),
    "OverlappedSGD": method(sgd.OverlappedSGD, 3, 1),
    "SlowMo": method(sgd.SlowMo, 2, alpha=0.5, beta=0.5),
    "EASGD": method(sgd.EASGD, 2, beta=0.5, look_ahead=False),
    "SCAFFOLD": method(sgd.SCAFFOLD, 2),
    "Periodic": averager(sgd.PeriodicModelAverager, 2, warmup_steps=1),
    "Hierarchical": averager(sgd.HierarchicalModelAverager, {2: 1, 4: 2}, 1),
    "Streaming": averager(sgd.StreamingAverager, 4, 2, keep_progress=True, warmup_steps=1),
    "Overlapped": averager(sgd.OverlappedAverager, 3, 1, synchronous_steps=1),
    "Proportional": averager(sgd.ProportionalAverager, 2, clock=stopped),
    "Directional": every_second(sgd.DirectionalAverager, plain=["a"]),
    "Dynamic": every_second(sgd.DynamicAverager, 0.5),
    "Elastic": every_second(sgd.ElasticAverager, alpha=0.25),
    "LowRank": every_second(sgd.LowRankAverager, 1, seed=3),
    "Sparse": every_second(sgd.SparseAverager, codecs.TopK(2), lr=0.5, decay=0.5),
    "NoLoCo": every_second(gossip.NoLoCoAverager, lr=0.5, seed=3),
    "matrix": averaged(
        lambda c: gossip.GossipAverager(sgd.every(2), c(gossip.matrix, [[0.5, 0.5], [0.5, 0.5]]))
    ),
    "torus": averaged(lambda c: gossip.GossipAverager(sgd.every(2), c(gossip.torus, 1))),
    "pairs": averaged(lambda c: gossip.GossipAverager(sgd.every(2), c(gossip.random_pairs, 3))),
    "every": scheduled(sgd.every, 2, synchronous_steps=1),
    "aligned": scheduled(sgd.aligned, 2, warmup_steps=1),
    "post_local": scheduled(sgd.post_local, 2, warmup_steps=1),
    "quadratic": scheduled(sgd.quadratic, 2, 0.2, lambda step: 0.1, total_steps=200),
    "when": scheduled(sgd.when, bool, warmup_steps=1),
    "Timed": scheduled(sgd.Timed, 1, first_period=2, growth=200, clock=stopped),
    "AdaComm": scheduled(sgd.AdaComm, 20, 60, clock=stopped),
    "Participation": with_option("participation", sgd.Participation, 0.5, 3),
    "outer.SGD": with_option("outer", outer.SGD, 0.5, momentum=0.5, nesterov=True, restart=2),
    "outer.BMUF": with_option("outer", outer.BMUF, 2, nesterov=True),
    "outer.Adam": with_option("outer", outer.Adam, 0.5, beta1=0.5, tau=0.1),
    "outer.using": with_option("outer", outer.using, optim.Adam, lr=0.5, betas=[0.5, 0.5]),
    "Int8": with_option("compress", codecs.Int8, 128, stochastic=True, seed=3),
    "E3M0": with_option("compress", codecs.E3M0, 128),
    "Sign": with_option("compress", codecs.Sign, 128),
    "TwoBit": with_option("compress", codecs.TwoBit, 128),
    "TopK": with_option("compress", codecs.TopK, 100, 128),
    "RandomK": with_option("compress", codecs.RandomK, 0.5, unbiased=False, seed=3),
    "GradientStage": lambda c, p: sgd.LocalSGD(
        inner(p), 2, gradients=c(sgd.GradientStage, max_own_norm=1)
    ),
    "SGD": stepped(optim.SGD, lr=0.1, momentum=0.5, nesterov=True, maximize=False),
    "AdamW": stepped(optim.AdamW, lr=0.1, betas=[0.5, 0.75], amsgrad=True),
    "Lion": stepped(optim.Lion, lr=0.1, betas=[0.5, 0.75]),
    "RMSprop": stepped(optim.RMSprop, lr=0.1, centered=True),
    "Muon": stepped(optim.Muon, lr=0.1, ns_coefficients=[3.0, -4.0, 2.0], ns_steps=2),
    "groups": lambda c, p: sgd.LocalSGD(
        c(optim.Adam, [{"params": c(p.subset, ["a", "b"]), "betas": [0.5, 0.75]}], lr=0.1), 2
    ),
    "milestones": with_rate(lr.milestones, [1, 3], 0.5),
    "decay": with_rate(lr.decay, 2, 0.5),
    "linear": with_rate(lr.linear, 200, 0.5),
    "cosine": with_rate(lr.cosine, 200, minimum=0.01),
    "one_cycle": with_rate(lr.one_cycle, 200, rising=0.5),
    "chain": with_rate(lr.chain, [lr.constant(), lr.constant(0.5)], [2]),
    "Buffers": lambda c, p: sgd.LocalSGD(
        inner(p), 2, buffers=c(sgd.Buffers, {"n": np.ones(2)}, {"n": "max"})
    ),
}
ASYNCHRONOUS = {
    "fragments": method(sgd.DecoupledDiLoCo, 4, 2, delay=1, staleness=200),
    "plan": method(sgd.DecoupledDiLoCo, 4, PLAN),
    "options": lambda c, p: sgd.DecoupledDiLoCo(
        inner(p), 4, 2, quorum=c(sgd.Quorum, 2), merging=c(sgd.Merging, "directions", ["a"], 50)
    ),
}


def trained(comm, make, converts, folder):
    """The state after some steps. Each rank has its own types, and the ranks must still agree."""
    call = calling(converts[comm.rank])
    params = call(sgd.Arena, {"a": np.ones((20, 20)), "b": np.ones((2, 3))}, grad=True)
    training = make(call, params)
    for step in range(5):
        params.grad.flat[:] = np.sin(np.arange(406) + step + comm.rank)
        if type(training) is sgd.LocalSGD:
            call(training.averager.record_samples, 200)
        call(training.step, micro_batches=2)
    training.flush()
    tree, found = flattened(training.state_dict())
    return params.flat.tolist(), json.dumps(tree), {name: x.tolist() for name, x in found.items()}


@pytest.mark.parametrize("name", TRAININGS)
def test_a_training_has_the_same_parameters_and_state(name, tmp_path):
    expected, found = (
        sgd.run_threads(2, trained, TRAININGS[name], converts, tmp_path, hosts="1+1")
        for converts in ([plain, plain], [of_numpy, configured])
    )
    assert found == expected


@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_asynchronous_workers_agree(name, tmp_path):
    first, second = sgd.run_threads(
        2, trained, ASYNCHRONOUS[name], [of_numpy, configured], tmp_path
    )
    assert first[0] == second[0] != [1.0] * 406


def sampled(c):
    sampler = c(sgd.ShardSampler, 250, 100, seed=[1, 2], rank=1, size=2, shuffle=True)
    batches = [batch.tolist() for batch in sampler]
    return batches, len(sampler), json.dumps(sampler.state_dict())


def communicated(c, comm):
    buffer = c(comm.allocate, 200, np.float32)
    buffer[:] = comm.rank
    c(comm.broadcast, buffer, 1)
    c(comm.allreduce, buffer, "mean", weight=200, finite=True)
    c(comm.sendrecv, buffer.copy(), buffer, comm.rank ^ 1, comm.rank ^ 1)
    c(comm.exchange, {comm.rank ^ 1: buffer.copy()}, {comm.rank ^ 1: buffer})
    c(comm.agree, {"period": [1, 2]}, "settings")
    groups = c(comm.split, comm.rank % 2), c(sgd.Workers.of, 2)
    values = c(comm.collect, {"rank": comm.rank, "losses": [0.5, 1.5], "long": [1] * 2000})
    return buffer.tolist(), values, [(x.rank, x.size) for x in groups], c(comm.shard, 200)


def model():
    return sgd.Arena({"a": np.ones(2), "b": np.ones(3), "c": np.ones(4)}, sgd.solo())


def simulated(c):
    def train(comm):
        training = sgd.LocalSGD(inner(sgd.Arena({"w": np.ones(2)}, comm)), 2)
        training.step()
        training.step()

    options = {"step_time_s": 1, "speeds": [1, 2], "seed": 3}
    return c(simulate.simulate, train, workers=2, network="1Gbit/s", **options).seconds


def planned(c):
    link = c(simulate.Link, "wan", 1_000_000, 0.1)
    job = c(simulate.Workload, c(simulate.Cluster, 200, 200, link, link), 2**31, 1, 60_000)
    return [(row.wall_clock_s, row.between_bytes) for row in c(simulate.plan, job).rows]


CALLS = {
    "ShardSampler": sampled,
    "RandomStreams": lambda c: json.dumps(c(sgd.RandomStreams, [1, 2]).state_dict()),
    "a communicator": lambda c: sgd.run_threads(4, partial(communicated, c), hosts="2+2"),
    "ranks per host": lambda c: c(sgd.run_threads, 3, lambda x: repr(x.topology), hosts=[2, 1]),
    "ranks of hosts": lambda c: repr(c(sgd.Topology.parse, [[0, 2], [1]], 3)),
    "Topology.of": lambda c: repr(c(sgd.Topology.of, [[0, 2], [1]])),
    "section": lambda c: repr(c(model().section, ["a", "b"]).names),
    "subset": lambda c: repr(c(model().subset, ["a", "c"]).names),
    "balanced": lambda c: c(arrays.balanced, model(), 2, apart=["a"]),
    "strided": lambda c: c(arrays.strided, model(), 2, apart=["a"]),
    "spectral_gap": lambda c: c(gossip.spectral_gap, gossip.ring(), 20),
    "a schedule": lambda c: [c(sgd.every(300).due, step) for step in (255, 300)],
    "a rate": lambda c: c(lr.cosine(300).at, 200, 0.5),
    "simulate": simulated,
    "plan": planned,
}


@pytest.mark.parametrize("name", CALLS)
def test_a_call_has_the_same_result(name):
    expected = CALLS[name](calling(plain))
    assert CALLS[name](calling(of_numpy)) == expected
    assert CALLS[name](calling(configured)) == expected


@KINDS
def test_checkpoints_are_saved_and_loaded(convert, tmp_path):
    call, params = calling(convert), model()
    settings = {"betas": [0.5, 0.75], "model": {"layers": 2}}
    progress = {"losses": convert([0.5, 0.25])}
    parts = {"params": params, "progress": progress}
    saves = sgd.Checkpoints(
        tmp_path, parts, when=sgd.every(5), keep=convert(1), configuration=convert(settings)
    )
    assert [call(saves.after, step) for step in (249, 250, 255)] == [False, True, True]
    call(saves.save, 256)
    saves.close()
    params["a"], progress["losses"] = [0, 0], []
    saves = sgd.Checkpoints(tmp_path, parts, when=sgd.every(5), configuration=settings)
    assert call(saves.load, 256, parts=["params", "progress"]) == 256
    assert params["a"].tolist() == [1, 1] and list(progress["losses"]) == [0.5, 0.25]
    saves.close()


@KINDS
def test_telemetry_logs_them(convert, tmp_path):
    call, training = calling(convert), sgd.LocalSGD(inner(model()), 2)
    with call(sgd.Telemetry, tmp_path, training, total_steps=200, progress=False) as telemetry:
        training.step()
        call(telemetry.log, loss=0.5, tokens=3, settings={"betas": [0.5, 0.75]})
    (step,) = read_runs(tmp_path)[0].steps
    assert step.values == {"loss": 0.5, "tokens": 3, "settings": {"betas": [0.5, 0.75]}}
