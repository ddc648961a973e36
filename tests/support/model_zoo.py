"""Small models of torch, each with one quirk that real models have. It does not import localsgd.

``build(name)`` gives a ``Trainee``: a model, a criterion and a plain optimizer. The promises about
synchronous steps, resuming and exporting are tested on all of them.
"""

import threading
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional
from torch.nn.utils import parametrizations, prune
from torch.utils.checkpoint import checkpoint

FEATURES = 8
CLASSES = 4
TOKENS = 16
# Workers that are threads share torch's generator.
_GENERATOR_LOCK = threading.Lock()


def batch(step, rank, size=8):
    """Features and labels; each rank has its own distribution."""
    generator = torch.Generator().manual_seed(1000 * step + rank)
    x = torch.randn(size, FEATURES, generator=generator) + rank / 2
    return x, x[:, :CLASSES].argmax(1)


def tokens_of(x):
    return (3 * x[:, :3]).long() % TOKENS


class Net(nn.Module):
    """``body``, then a linear head. Like all models here, it gets features and labels."""

    def __init__(self, *body):
        super().__init__()
        self.body = nn.Sequential(*body or [nn.Linear(FEATURES, FEATURES)], nn.Tanh())
        self.head = nn.Linear(FEATURES, CLASSES)

    def features(self, x, y):
        return self.body(x)

    def forward(self, x, y):
        return self.head(self.features(x, y))


# Quirks of the weights


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(TOKENS, FEATURES)
        self.head = nn.Linear(FEATURES, TOKENS)
        self.head.weight = self.table.weight

    def forward(self, x, y):
        return self.head(self.table(tokens_of(x)).mean(1).tanh())


def frozen():
    return Net(nn.Linear(FEATURES, FEATURES).requires_grad_(False), nn.Linear(FEATURES, FEATURES))


class Temperature(nn.Module):
    """A criterion with parameters, which the optimizer has and the model lacks."""

    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.tensor(1.5))
        self.head = nn.Linear(CLASSES, CLASSES)

    def forward(self, logits, y):
        return functional.cross_entropy(self.scale * self.head(logits), y)


def channels_last():
    layers = nn.Unflatten(1, (2, 2, 2)), nn.Conv2d(2, 2, 3, padding=1), nn.Flatten()
    return Net(*layers).to(memory_format=torch.channels_last)


class Fourier(Net):
    def __init__(self):
        super().__init__()
        self.filter = nn.Parameter(torch.randn(FEATURES // 2 + 1, dtype=torch.complex64))

    def features(self, x, y):
        return torch.fft.irfft(self.filter * torch.fft.rfft(self.body(x)))


class OddShapes(Net):
    """A parameter that is transposed in memory, one without dimensions, and an empty one."""

    def __init__(self):
        super().__init__()
        self.transposed = nn.Parameter(torch.randn(FEATURES, FEATURES).T / 3)
        self.scalar = nn.Parameter(torch.tensor(0.5))
        self.empty = nn.Parameter(torch.zeros(0, FEATURES))

    def features(self, x, y):
        return self.scalar * self.body(x) @ self.transposed + self.empty.sum(0)


class TwoDtypes(Net):
    def __init__(self):
        super().__init__()
        self.precise = nn.Linear(FEATURES, FEATURES, dtype=torch.float64)

    def features(self, x, y):
        return self.precise(self.body(x).double()).float()


class Recurrent(Net):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(2, FEATURES, batch_first=True)

    def features(self, x, y):
        return self.lstm(self.body(x).unflatten(1, (-1, 2)))[0][:, -1]


def weight_norm():
    return Net(parametrizations.weight_norm(nn.Linear(FEATURES, FEATURES)))


def pruned():
    return Net(prune.l1_unstructured(nn.Linear(FEATURES, FEATURES), "weight", 0.5))


# Quirks of the gradients


class SparseTable(Net):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(TOKENS, FEATURES, sparse=True)

    def features(self, x, y):
        return self.body(self.table(tokens_of(x)).mean(1))


class Experts(Net):
    """Each batch uses one expert, and none uses the last."""

    def __init__(self):
        super().__init__()
        self.experts = nn.ModuleList(nn.Linear(FEATURES, FEATURES) for _ in range(CLASSES + 1))

    def features(self, x, y):
        return self.experts[y[0]](self.body(x))


def masked_gradient():
    model = Net()
    model.head.weight.register_hook(torch.tril)
    return model


class Checkpointed(Net):
    def __init__(self):
        from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

        super().__init__(checkpoint_wrapper(nn.Linear(FEATURES, FEATURES)))

    def features(self, x, y):
        return checkpoint(self.body, x, use_reentrant=False)


def dropout():
    return Net(nn.Linear(FEATURES, FEATURES), nn.Dropout(0.25))


# Quirks of the buffers


def batch_norm():
    return Net(nn.Linear(FEATURES, FEATURES, bias=False), nn.BatchNorm1d(FEATURES))


def spectral_norm():
    return Net(parametrizations.spectral_norm(nn.Linear(FEATURES, FEATURES)))


class MemoryBank(Net):
    """It reads earlier features with their integer labels, and then stores new ones."""

    def __init__(self):
        super().__init__()
        self.register_buffer("bank", torch.zeros(16, FEATURES))
        self.register_buffer("labels", torch.zeros(16, dtype=torch.int64))
        self.register_buffer("position", torch.tensor(0))

    def features(self, x, y):
        features = self.body(x)
        matches = (y[:, None] == self.labels).float()
        result = features + matches @ self.bank.clone() / 8
        rows = (self.position + torch.arange(len(x))) % len(self.bank)
        self.bank[rows] = features.detach()
        self.labels[rows] = y
        self.position += len(x)
        return result


class Cache(Net):
    """Angles in a buffer that is not saved, and grows with the largest batch so far."""

    def __init__(self):
        super().__init__()
        self.register_buffer("angles", torch.arange(2.0).cos(), persistent=False)

    def features(self, x, y):
        length = len(x) + int(y.sum())
        if length > len(self.angles):
            self.angles = torch.arange(float(length)).cos()
        return self.body(x) * self.angles[: len(x), None]


class ExtraState(Net):
    """State that is neither a parameter nor a buffer."""

    passes = 0

    def get_extra_state(self):
        return {"passes": self.passes}

    def set_extra_state(self, state):
        self.passes = state["passes"]

    def features(self, x, y):
        self.passes += self.training
        return self.body(x) * (1 + 1 / (1 + self.passes))


def quantization_aware():
    """Its observers resize their buffers in the first pass."""
    from torch.ao import quantization

    model = Net()
    with warnings.catch_warnings(action="ignore"):
        # Only weights are rounded: a last bit could move an activation to the next level.
        weights = quantization.get_default_qat_qconfig("x86", version=0).weight
        model.qconfig = quantization.QConfig(activation=nn.Identity, weight=weights)
        return quantization.prepare_qat(model)


# What is done to the whole model


def shared_memory():
    """Two parameters with one memory, as ``load_state_dict(assign=True)`` leaves tied ones."""
    model = Tied()
    model.load_state_dict(model.state_dict(), assign=True)
    return model


def compiled():
    return torch.compile(Net(), backend="aot_eager")


def shard(model, mesh):
    from torch.distributed.fsdp import fully_shard

    for module in (model.body, model):
        fully_shard(module, mesh=mesh)


def ranks_per_worker(size, name):
    """The ranks over which a job of this size shards a model; a plain parameter allows only one."""
    return 2 if size >= 4 and size % 2 == 0 and name == "fsdp2" else 1


def mesh_of_job(name="fsdp2"):
    """Workers by shards."""
    size = dist.get_world_size()
    shape = size // ranks_per_worker(size, name), ranks_per_worker(size, name)
    return dist.init_device_mesh("cpu", shape, mesh_dim_names=("worker", "shard"))


# With a large epsilon, Adam does not amplify the rounding of gradients that are almost 0.
ADAMW = partial(torch.optim.AdamW, lr=0.02, eps=1e-3)
SGD = partial(torch.optim.SGD, lr=0.1)


@dataclass(frozen=True)
class Quirk:
    model: Callable[[], nn.Module] = Net
    criterion: Callable[[], nn.Module] = nn.CrossEntropyLoss
    optimizer: Callable[..., torch.optim.Optimizer] = ADAMW
    is_sharded: bool = False
    max_gradient_norm: float | None = None


MODELS = {
    "plain": Quirk(),
    "tied": Quirk(Tied),
    "shared_memory": Quirk(shared_memory),
    "frozen": Quirk(frozen),
    "outside": Quirk(criterion=Temperature),
    "channels_last": Quirk(channels_last, optimizer=partial(ADAMW, fused=True)),
    "complex": Quirk(Fourier),
    "batch_norm": Quirk(batch_norm),
    "memory_bank": Quirk(MemoryBank),
    "cache": Quirk(Cache),
    "extra_state": Quirk(ExtraState),
    "quantization_aware": Quirk(quantization_aware),
    "compiled": Quirk(compiled),
    "checkpointed": Quirk(Checkpointed),
    "fsdp2": Quirk(is_sharded=True),
    "fsdp2_and_outside": Quirk(criterion=Temperature, is_sharded=True),
    "odd_shapes": Quirk(OddShapes),
    "two_dtypes": Quirk(TwoDtypes),
    "recurrent": Quirk(Recurrent),
    "weight_norm": Quirk(weight_norm),
    "spectral_norm": Quirk(spectral_norm),
    "pruned": Quirk(pruned),
    "sparse_table": Quirk(SparseTable, optimizer=SGD),
    "experts": Quirk(Experts),
    "masked_gradient": Quirk(masked_gradient),
    "dropout": Quirk(dropout),
    "clipped": Quirk(max_gradient_norm=0.1),
}


@dataclass
class Trainee:
    """A program may replace ``model`` and ``optimizer`` by their wrappers."""

    quirk: Quirk
    model: nn.Module
    criterion: nn.Module
    optimizer: torch.optim.Optimizer

    @property
    def params(self):
        return [*self.model.parameters(), *self.criterion.parameters()]

    def loss(self, step, rank, size=8):
        x, y = batch(step, rank, size)
        return self.criterion(self.model(x, y), y)

    def clip(self):
        if self.quirk.max_gradient_norm is not None:
            nn.utils.clip_grad_norm_(self.params, self.quirk.max_gradient_norm)

    def step(self, step, rank, size=8):
        self.optimizer.zero_grad()
        self.loss(step, rank, size).backward()
        self.clip()
        self.optimizer.step()


def build(name, seed=0, mesh=None):
    """Only sharded models use ``mesh``, such as ``mesh_of_job()["shard"]``, if there is one."""
    quirk = MODELS[name]
    with _GENERATOR_LOCK, torch.random.fork_rng([]):
        torch.manual_seed(seed)
        model = quirk.model()
        criterion = quirk.criterion()
    if quirk.is_sharded and mesh is not None:
        shard(model, mesh)
    optimizer = quirk.optimizer([*model.parameters(), *criterion.parameters()])
    return Trainee(quirk, model, criterion, optimizer)
