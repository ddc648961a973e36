"""Two equations, for every model of the zoo and every kind of method.

A resumed job equals the uninterrupted one, bit for bit. The export of a checkpoint is the model
that a flush gives at that step. The step of the save and the workers' weights are drawn.
"""

import os
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_flatten_with_path

import localsgd.torch as ours
from localsgd import codecs, gossip
from localsgd.cli.model_file import write_model
from localsgd.operations.checkpoint.export import read_model
from localsgd.store.names import plain_name
from support.model_zoo import MODELS, build, mesh_of_job
from support.torch_ranks import run_ranks

STEPS = 11
PERIOD = 4


def with_method(method, trainee, **options):
    trainee.optimizer = method(trainee.optimizer, model=trainee.model, **options)


def with_hook(trainee):
    options = {"find_unused_parameters": True, "forward_sync_buffers": False}
    trainee.model = DistributedDataParallel(trainee.model, **options)
    state = ours.PostLocalSGDState(None, None, PERIOD, post_local_gradient_allreduce=False)
    trainee.model.register_comm_hook(state, ours.post_localSGD_hook)
    averager = ours.PeriodicModelAverager(PERIOD, warmup_steps=PERIOD)
    trainee.optimizer = ours.PostLocalSGDOptimizer(trainee.optimizer, averager, model=trainee.model)


def with_push_sum(trainee):
    """Its graph gives the workers unequal shares, so a flush is not the mean of the parameters."""
    graph = gossip.matrix([[0.75, 0.5], [0.25, 0.5]])
    averager = gossip.PushSumAverager(ours.every(PERIOD), graph, ours.workers(trainee.model))
    # Its rounds take no buffers, but its flush takes those of an adopted model.
    ours.adopt(trainee.model)
    trainee.optimizer = ours.PostLocalSGDOptimizer(trainee.optimizer, averager)


METHODS = {
    "LocalSGD": partial(with_method, ours.LocalSGD, period=PERIOD),
    "DiLoCo": partial(with_method, ours.DiLoCo, period=PERIOD, synchronous_steps=2),
    "StreamingDiLoCo": partial(
        with_method, ours.StreamingDiLoCo, period=PERIOD, fragments=2, delay=2, mixing=0.5
    ),
    "OverlappedSGD": partial(with_method, ours.OverlappedSGD, period=PERIOD, delay=2),
    "EASGD": partial(with_method, ours.EASGD, period=PERIOD),
    "gossip": with_push_sum,
    "AutoSGD": partial(with_method, ours.AutoSGD, settings={3: {"bits": 8}}),
    "hook": with_hook,
}
LOCAL = {"period": PERIOD, "bits": 2, "fragments": 2, "delay": 2, "outer_momentum": 0.5}
# Codecs act only between hosts.
ON_TWO_HOSTS = {
    "compressed DiLoCo": partial(METHODS["DiLoCo"], compress=codecs.TwoBit()),
    "compressed streaming": partial(METHODS["StreamingDiLoCo"], compress=codecs.E3M0()),
    "local AutoSGD": partial(with_method, ours.AutoSGD, settings={2: LOCAL | {"direct": True}}),
}
METHODS |= ON_TWO_HOSTS
# DDP takes no sharded model, and the hook no sparse gradients.
IMPOSSIBLE = {
    (name, "hook") for name in MODELS if MODELS[name].is_sharded or name == "sparse_table"
}
QUICK = [
    ("channels_last", "hook"),
    ("batch_norm", "StreamingDiLoCo"),
    ("memory_bank", "LocalSGD"),
    ("complex", "DiLoCo"),
    ("dropout", "AutoSGD"),
    ("frozen", "local AutoSGD"),
]
CELLS = [
    pytest.param(*cell, marks=pytest.mark.main if cell in QUICK else pytest.mark.long)
    for cell in ((model, method) for model in MODELS for method in METHODS)
    if cell not in IMPOSSIBLE
]


class Job:
    def __init__(self, model, method, sizes, seed=0):
        mesh = mesh_of_job(model)["shard"] if MODELS[model].is_sharded else None
        self.trainee = build(model, seed, mesh)
        METHODS[method](self.trainee)
        self.optimizer = self.trainee.optimizer
        self.size = sizes[self.optimizer.comm.rank]
        self.is_weighted = len(set(sizes)) > 1
        self.parts = {
            "model": self.trainee.model,
            "optimizer": self.optimizer,
            "dropout": torch.default_generator,
        }
        torch.manual_seed(100 * seed + dist.get_rank())

    def train(self, until, saves=None):
        while (step := self.optimizer.steps) < until:
            if self.is_weighted:
                self.optimizer.averager.record_samples(self.size)
            self.trainee.step(step, dist.get_rank(), self.size)
            if saves is not None:
                saves.after(step + 1)

    def outcome(self):
        """The bits and layouts of all that the job has, and its counts."""
        model, criterion = self.trainee.model, self.trainee.criterion
        states = [model.state_dict(), criterion.state_dict(), self.optimizer.optim.state_dict()]
        leaves = {str(path): described(leaf) for path, leaf in tree_flatten_with_path(states)[0]}
        metrics = self.optimizer.metrics("")
        return leaves | {name: metrics[name] for name in ("rounds", "sent_bytes")}

    def plain_state(self):
        state = self.trainee.model.state_dict()
        return {
            plain_name(name).removeprefix("module."): getattr(it, "full_tensor", lambda it=it: it)()
            for name, it in state.items()
        }


def described(value):
    if not isinstance(value, torch.Tensor):
        return value
    local = getattr(value, "to_local", lambda: value)()
    strides = [stride for stride, size in zip(local.stride(), local.shape, strict=True) if size > 1]
    return repr((local.tolist(), local.dtype, local.device, strides if local.numel() else []))


def check_export(folder, model, flushed):
    exported = read_model(folder, ["model"] if model.endswith("outside") else ())
    path = folder.with_name("model.safetensors")
    write_model(exported.arrays, path, {})
    tensors = load_file(path)
    plain = build(model, seed=2).model
    lacking = getattr(plain, "_orig_mod", plain).load_state_dict(tensors, strict=False)
    assert not lacking.unexpected_keys
    extra = [name for name, value in flushed.items() if not isinstance(value, torch.Tensor)]
    assert lacking.missing_keys == exported.left_out == extra
    # Means differ by the order of their sums, and a power iteration stops at a residual.
    tolerance = 1e-3 if model == "spectral_norm" else 1e-6
    wanted = {name: flushed[name] for name in tensors}
    torch.testing.assert_close(tensors, wanted, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize(("model", "method"), CELLS)
def test_a_checkpoint_resumes_the_job_and_exports_its_flushed_model(model, method):
    drawn = Random(f"{model} {method}")
    stop = drawn.randrange(1, STEPS)
    # Gossip takes its weights from its graph.
    sizes = (8, 8) if method == "gossip" else drawn.choice([(8, 8), (3, 12), (9, 4)])

    def body(rank, folder):
        whole = Job(model, method, sizes)
        whole.train(STEPS)

        stopped = Job(model, method, sizes)
        with ours.Checkpoints(folder, stopped.parts, when=ours.every(100)) as saves:
            stopped.train(stop, saves)
        stopped.optimizer.flush()
        flushed = stopped.plain_state()
        if rank == 0:
            check_export(folder, model, flushed)

        resumed = Job(model, method, sizes, seed=1)
        with ours.Checkpoints(folder, resumed.parts, when=ours.every(100)) as saves:
            assert saves.load() == stop
        resumed.train(STEPS)
        expected = whole.outcome()
        different = [name for name, it in resumed.outcome().items() if it != expected[name]]
        assert not different, different
        for job in (whole, stopped, resumed):
            job.optimizer.close()

    size = 4 if model == "fsdp2" else 2
    hosts = f"{size // 2}+{size // 2}" if method in ON_TWO_HOSTS else str(size)

    def in_folder(rank):
        with TemporaryDirectory() as own, patch.dict(os.environ, LOCALSGD_HOSTS=hosts):
            body(rank, Path(ours.world().collect(own)[0], "run"))

    run_ranks(size, in_folder)
