"""Optimizers with state of 8 or 4 bits, and adapters for quantized weights."""

from functools import partial

import bitsandbytes as bnb
import pytest
import torch
import torchao.optim
from safetensors import safe_open
from torch import nn
from torchao.quantization import Float8WeightOnlyConfig, Int8WeightOnlyConfig, quantize_

from localsgd import MismatchError, every, run_threads, solo
from localsgd.operations.checkpoint.export import read_model
from localsgd.torch import AutoSGD, Checkpoints, LocalSGD

# Smaller parameters keep state of 32 bits.
WIDTH, STEPS = 64, 8
ROUNDS = {0: {"period": 2, "bits": 4, "delay": 1, "direct": True, "outer_momentum": 0.5}}
OPTIMIZERS = {
    "bitsandbytes, 8 bits": bnb.optim.AdamW8bit,
    "bitsandbytes, paged": bnb.optim.PagedAdamW8bit,
    "torchao, 8 bits": torchao.optim.AdamW8bit,
    "torchao, 4 bits": torchao.optim.AdamW4bit,
}

# Without a GPU, bitsandbytes keeps the state of its paged optimizers like that of the others.
pytestmark = pytest.mark.filterwarnings("ignore:Paged optimizers are not supported on CPU")


@pytest.fixture(autouse=True)
def _without_compiling_optimizers():
    with torch.compiler.set_stance("force_eager"):
        yield


def seeded(module, seed=0):
    random = torch.Generator().manual_seed(seed)
    for param in module.parameters():
        param.data = torch.randn(param.shape, generator=random) / 8
    return module


def linear(seed=0):
    return seeded(nn.Linear(WIDTH, WIDTH, bias=False), seed)


def of_torchao(config, seed):
    base = nn.Sequential(linear(seed)).requires_grad_(False)
    quantize_(base, config())
    return base


def of_bitsandbytes(kind, seed, **options):
    base = kind(WIDTH, WIDTH, bias=False, **options)
    base.load_state_dict(linear(seed).state_dict())
    return base.requires_grad_(False).to("cpu")


BASES = {
    "torchao, int8": partial(of_torchao, Int8WeightOnlyConfig),
    "torchao, float8": partial(of_torchao, Float8WeightOnlyConfig),
    "bitsandbytes, 4 bits": partial(of_bitsandbytes, bnb.nn.Linear4bit, quant_type="nf4"),
    "bitsandbytes, 8 bits": partial(of_bitsandbytes, bnb.nn.Linear8bitLt, has_fp16_weights=False),
}


class Adapted(nn.Module):
    def __init__(self, base):
        super().__init__()
        self.base = base
        self.adapter = seeded(nn.Sequential(nn.Linear(WIDTH, 2), nn.Linear(2, WIDTH)))

    def forward(self, x):
        return self.base(x).float() + self.adapter(x)


def trained(model):
    return [it for it in model.parameters() if it.requires_grad]


def loss_of(model, rank, step):
    x = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(10 * step + rank))
    return (model(x) - x).square().mean()


def train(model, optimizer, rank, steps):
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, rank, step).backward()
        optimizer.step()
    return nn.utils.parameters_to_vector(trained(model))


def in_one_process(model, optimizer):
    for step in range(STEPS):
        found = [torch.autograd.grad(loss_of(model, it, step), trained(model)) for it in (0, 1)]
        for param, first, second in zip(trained(model), *found, strict=True):
            param.grad = first - (first - second) / 2
        optimizer.step()
    return nn.utils.parameters_to_vector(trained(model))


def require_trains_and_resumes(make_model, kind, folder):
    """Synchronous steps are those of one process, and local ones resume bit for bit."""

    def inner_of(model):
        return kind(trained(model), lr=0.01)

    def start(comm, settings):
        model = make_model()
        return model, AutoSGD(inner_of(model), model=model, comm=comm, settings=settings)

    def work(comm):
        found, ends = train(*start(comm, {}), comm.rank, range(STEPS)), []
        for _ in range(2):
            model, optimizer = start(comm, ROUNDS)
            parts = {"model": model, "optimizer": optimizer}
            with Checkpoints(folder, parts, comm, when=every(4)) as saves:
                if saves.load() is None:
                    train(model, optimizer, comm.rank, range(4))
                    assert saves.after(4)
            ends.append(train(model, optimizer, comm.rank, range(4, STEPS)))
        assert torch.equal(*ends)
        return found

    model = make_model()
    wanted = in_one_process(model, inner_of(model))
    for found in run_threads(2, work, hosts="1+1"):
        assert torch.equal(found, wanted)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_quantized_state_trains_and_resumes(name, tmp_path):
    require_trains_and_resumes(linear, OPTIMIZERS[name], tmp_path)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_mean_of_quantized_state_is_refused(name):
    with pytest.raises(ValueError, match=r"bit: use 'local' or 'reset'"):
        LocalSGD(OPTIMIZERS[name](linear().parameters()), 2, state="mean", comm=solo())


@pytest.mark.parametrize("name", BASES)
def test_adapters_of_quantized_weights_train_and_resume(name, tmp_path):
    require_trains_and_resumes(lambda: Adapted(BASES[name](0)), torch.optim.AdamW, tmp_path)
    (saved,) = tmp_path.glob("*/rank-00000.safetensors")
    with safe_open(saved, "pt") as file:
        names = file.keys()
    assert not [name for name in names if "base." in name]
    # The checkpoint has only the names of the base's weights, so that an export can list them.
    exported = read_model(tmp_path)
    assert exported.left_out and all(name.startswith("base.") for name in exported.left_out)
    assert all(name.startswith("adapter.") for name in exported.arrays)


@pytest.mark.parametrize("name", BASES)
def test_different_quantized_weights_are_refused_and_not_copied(name):
    def work(comm):
        model, x = Adapted(BASES[name](comm.rank)), torch.ones(1, WIDTH)
        before = model.base(x)
        inner = torch.optim.SGD(model.adapter.parameters())
        with pytest.raises(MismatchError, match="quantized weights must be equal"):
            AutoSGD(inner, model=model, comm=comm, settings={})
        return torch.equal(model.base(x), before)

    assert run_threads(2, work, hosts="1+1") == [True, True]
