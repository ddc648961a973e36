"""Compares DDP's gradients with the formula of compressed ones, in the ways that programs use it.

known_gradients.py BITS HOSTS cpu|devices SITUATION...
"""

import gc
import sys
import time
from contextlib import suppress
from functools import partial
from itertools import count, islice
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

sys.path.append(str(Path(__file__).parents[1]))
from support.rounded_gradients import (
    assert_counted_alike,
    assert_formula,
    batch_of,
    gradient_of,
    mean_by_hand,
)
from support.watchdog import WAIT_S

if sys.argv[3] == "devices":
    from support.accelerator import BACKEND, SIM, device_of

    dist.init_process_group(BACKEND)
    DEVICE = device_of(dist.get_rank())
else:
    dist.init_process_group("gloo")
    DEVICE = torch.device("cpu")

BITS = int(sys.argv[1])
NUMBERS = count()
HOSTS = [[*islice(NUMBERS, int(size))] for size in sys.argv[2].split("+")]
RANK = dist.get_rank()
RANKS = range(dist.get_world_size())
SHAPES = [(40, 37), (11,), (40, 37), (48, 36)]
RESULTS = []


class Net(nn.Module):
    """Its gradients are those of ``gradient_of``; the last is a kernel in ``channels_last``."""

    def __init__(self, dtype, unused_rows):
        super().__init__()
        self.unused = nn.Parameter(torch.zeros(unused_rows, 512, device=DEVICE), unused_rows > 0)
        self.given = [torch.tensor(gradient_of(RANK, shape)).to(DEVICE, dtype) for shape in SHAPES]
        self.given[-1] = self.given[-1].view(48, 3, 3, 4).permute(0, 3, 1, 2)
        self.weights = nn.ParameterList(map(torch.zeros_like, self.given))

    def forward(self, factor=1.0):
        pairs = zip(self.weights, self.given, strict=True)
        return sum((weight * given).sum() for weight, given in pairs) * factor


def start(dtype=torch.float32, unused_rows=0, bucket_cap_mb=0.004, **options):
    model = DistributedDataParallel(Net(dtype, unused_rows), bucket_cap_mb=bucket_cap_mb, **options)
    return model, torch.optim.SGD(model.parameters(), 0.01)


def step(model, optimizer, factors=None):
    """Checks the gradients, to which each rank has given its own times its factor."""
    for weight, shape in zip(model.module.weights, SHAPES, strict=True):
        grad = weight.grad.cpu().clone()
        grad = grad.movedim(1, -1).flatten(1) if grad.dim() == 4 else grad
        dtype = str(grad.dtype).removeprefix("torch.")
        given = [gradient_of(rank, shape) * (factors[rank] if factors else 1) for rank in RANKS]
        wanted = mean_by_hand([values.astype(dtype) for values in given], HOSTS, BITS)
        assert_formula(grad.float().numpy(), wanted, max(1e-5, torch.finfo(grad.dtype).eps))
        if not factors:
            RESULTS.append(grad)
    assert model.module.unused.grad is None
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()


def options_of_ddp():
    for options in (
        {},
        {"dtype": torch.bfloat16},
        {"gradient_as_bucket_view": True},
        {"static_graph": True},
        {"find_unused_parameters": True, "unused_rows": 8},
    ):
        model, optimizer = start(**options)
        for _ in range(4):
            model().backward()
            step(model, optimizer)
        # The first pass has no reducer, the second one bucket, and later ones have several.
        assert all(map(torch.equal, RESULTS[-16:], RESULTS[-12:]))


def accumulation():
    model, optimizer = start()
    for _ in range(3):
        with model.no_sync():
            model(0.5).backward()
        model(0.5).backward()
        step(model, optimizer)


class Table(nn.Module):
    def __init__(self, dtype=torch.float32):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(64, 64, device=DEVICE, dtype=dtype))
        self.rare = nn.Parameter(torch.zeros_like(self.weight))

    def forward(self, number):
        weight = self.weight + self.rare if number == 1 else self.weight
        return (weight * torch.tensor(batch_of(RANK, number)).to(DEVICE)).sum()


def means_of(numbers):
    return [sum(batch_of(rank, number) for rank in RANKS) / len(RANKS) for number in numbers]


def many_averaged_passes():
    def accumulate(_=None):
        with torch.enable_grad():
            for number in range(16):
                model(number).backward()

    def within_a_pass():
        """As a loss that caches its gradients does."""
        loss = torch.zeros((), requires_grad=True)
        loss.register_hook(accumulate)
        loss.backward()

    def in_join():
        with model.join():
            accumulate()

    for dtype, has_optimizer in (torch.float32, True), (torch.bfloat16, False):
        net = Table(dtype)
        model = DistributedDataParallel(net, find_unused_parameters=True)
        optimizer = torch.optim.SGD(net.parameters(), 0.01) if has_optimizer else None
        for way in (accumulate, within_a_pass, in_join):
            way()
            RESULTS.append(net.weight.grad.float().cpu().clone())
            assert_counted_alike(RESULTS[-1].numpy(), means_of(range(16)))
            assert_counted_alike(net.rare.grad.float().cpu().numpy(), means_of([1]))
            if has_optimizer:
                optimizer.step()
            for param in net.parameters():
                param.grad.data.zero_()


def slow_optimizer():
    """Another optimizer steps after each batch; the table has its own, or is updated by hand."""
    for has_optimizer in (True, False):
        model = DistributedDataParallel(net := Table(), find_unused_parameters=True)
        frequent = torch.optim.SGD([net.rare], 0.01)
        slow = torch.optim.SGD([net.weight], 0.01) if has_optimizer else None
        for number in range(16):
            frequent.zero_grad()
            model(number).backward()
            frequent.step()
        if slow is not None:
            slow.step()
        RESULTS.append(net.weight.grad.cpu())
        assert_counted_alike(RESULTS[-1].numpy(), means_of(range(16)))


def cleared_mean():
    """A mean that was copied before ``zero_grad`` has no effect after it."""
    model, optimizer = start()
    model(100.0).backward()
    with model.no_sync():
        model().backward()
    optimizer.zero_grad(set_to_none=False)
    model().backward()
    step(model, optimizer)


def accumulation_on_a_full_device():
    """Only rank 0 has no room for a copy of the mean."""
    module = torch.get_device_module(DEVICE)
    module.mem_get_info = lambda device: (RANK << 30, 0)
    module.memory_reserved = module.max_memory_allocated = lambda device: 0
    model = DistributedDataParallel(net := Table(), find_unused_parameters=True)
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    used = []

    def record_memory(_=None):
        torch.accelerator.synchronize()
        used.append(SIM.counters()["memory"])

    for number in range(2, 18):
        loss = model(number)
        loss.register_hook(record_memory)
        record_memory()
        loss.backward()
    optimizer.step()
    assert (used[-1] - used[-2] >= net.weight.nbytes) == (RANK > 0), used
    RESULTS.append(net.weight.grad.cpu())
    assert_counted_alike(RESULTS[-1].numpy(), means_of(range(2, 18)))


def accumulation_with_room_for_one_copy():
    """As with CUDA, the first copy's memory never counts as free again. Then the program grows."""
    model = DistributedDataParallel(net := Table(), find_unused_parameters=True)
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    nbytes = net.weight.nbytes
    module = torch.get_device_module(DEVICE)
    module.memory_reserved = module.max_memory_allocated = lambda device: 0

    def is_copy_on_device(free):
        def record_memory(_=None):
            torch.accelerator.synchronize()
            used.append(SIM.counters()["memory"])

        used = []
        module.mem_get_info = lambda device: (free * nbytes, 0)
        optimizer.zero_grad()
        model(2).backward()
        loss = model(3)
        loss.register_hook(record_memory)
        record_memory()
        loss.backward()
        optimizer.step()
        return used[1] - used[0] >= nbytes

    # The first step allocates the buffers of the exchange.
    assert [*map(is_copy_on_device, [0, 2.5, 0.5, 0.5])] == [False, True, True, True]
    net.state = [torch.empty_like(net.weight) for _ in range(2)]
    assert not is_copy_on_device(0.5)


def changes_between_passes():
    """All ranks or only one scale the mean, and a pass fails before it reaches the model."""
    model = DistributedDataParallel(net := Table(), find_unused_parameters=True)
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    first, second = means_of([0, 1])
    for factors in ([0.5] * len(RANKS), *([own] + [1] * (len(RANKS) - 1) for own in (0, 2))):
        model(0).backward()
        net.weight.grad.data.mul_(factors[RANK])
        loss = model(1)
        before = net.weight.grad.clone()
        with suppress(RuntimeError):
            loss.detach().backward()
        assert net.weight.grad.equal(before)
        loss.backward()
        RESULTS.append(net.weight.grad.cpu())
        assert_counted_alike(RESULTS[-1].numpy(), [first * sum(factors) / len(RANKS), second])
        optimizer.step()
        optimizer.zero_grad()


def skipped_last_bucket():
    options = {"find_unused_parameters": True, "skip_all_reduce_unused_params": True}
    model, optimizer = start(unused_rows=512, **options)
    for _ in range(3):
        model().backward()
        if BITS != 8:
            step(model, optimizer)
        else:
            assert model.module.weights[0].grad[: len(RANKS)].any(1).all()
            optimizer.step()


def join():
    # With the simulated backend, torch cannot count the ranks that have data.
    for divides_by_all in (True,) if DEVICE.type == "sim" else (True, False):
        model, optimizer = start()
        factor = 1 if divides_by_all else len(RANKS) / (len(RANKS) - 1)
        with model.join(divide_by_initial_world_size=divides_by_all):
            for number in range(4 if RANK else 2):
                model().backward()
                step(model, optimizer, [factor * (rank > 0) for rank in RANKS] * (number >= 2))


def overflow_on_one_rank():
    model, optimizer = start()
    scaler = torch.amp.GradScaler(DEVICE.type, init_scale=4)
    for number in range(3):
        model.module.given[0][20, 20] = torch.inf if (number, RANK) == (1, 1) else 1
        scaler.scale(model()).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert scaler.get_scale() == 2
    RESULTS.append(model.module.weights[0].detach().cpu())


def compiled():
    model, optimizer = start(bucket_cap_mb=25)
    forward = torch.compile(model, backend="aot_eager")
    for _ in range(3):
        forward().backward()
        step(model, optimizer)


def sparse_embedding():
    layers = nn.Sequential(nn.Embedding(8, 32, sparse=True), nn.Linear(32, 32))
    model = DistributedDataParallel(layers)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.tensor([RANK])).sum().backward()
        assert layers[0].weight.grad.coalesce().indices().tolist() == [[*RANKS]]
        optimizer.step()
    RESULTS.extend(param.detach() for param in model.parameters())


class Unusual(nn.Module):
    """Weights of all kinds, each used twice, with a collective in the backward pass."""

    def __init__(self):
        super().__init__()
        zeros = partial(torch.zeros, device=DEVICE)
        weights = [zeros(40, 40, dtype=dtype) for dtype in (torch.cfloat, torch.half, torch.double)]
        weights += [zeros(()), zeros(0, 4), zeros(1, 50, 30), zeros(4, 30, 50), zeros(50, 30).t()]
        self.weights = nn.ParameterList([*weights, zeros(50, 60)[:, ::2].t()])

    def forward(self, rank):
        random = torch.Generator().manual_seed(rank)
        total = torch.zeros((), device=DEVICE, requires_grad=True)
        for weight in self.weights:
            given = torch.randn(weight.shape, dtype=weight.dtype, generator=random).to(DEVICE)
            term = checkpoint(torch.mul, weight, given, use_reentrant=False) + weight * given
            total = total + term.real.sum().float()
            total.register_hook(lambda _: dist.all_reduce(torch.zeros(1, device=DEVICE)))
        return total


def unusual_weights_of_two_models_in_two_passes():
    exact = Unusual()
    for rank in RANKS:
        (2 * exact(rank) / len(RANKS)).backward()
    models = [DistributedDataParallel(Unusual(), bucket_cap_mb=0.004) for _ in range(2)]
    optimizers = [torch.optim.SGD(model.parameters(), 0.01) for model in models]
    for _ in range(2):
        for _ in range(2):
            sum(model(RANK) for model in models).backward()
        for model, optimizer in zip(models, optimizers, strict=True):
            for weight, wanted in zip(model.parameters(), exact.parameters(), strict=True):
                # Rounding normal values twice; one host's own gradient is off by 0.7 or more.
                assert (weight.grad - wanted.grad).norm() <= {4: 0.2, 2: 0.5}[
                    BITS
                ] * wanted.grad.norm()
                RESULTS.append(weight.grad.cpu())
            optimizer.step()
            optimizer.zero_grad()


def costs():
    """Messages arrive during the pass, whose thread never waits for the simulated device."""
    layers = nn.Sequential(*(nn.Linear(256, 256, bias=False) for _ in range(4))).to(DEVICE)
    model = DistributedDataParallel(layers, bucket_cap_mb=0.25)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    x = torch.ones(2, 256, device=DEVICE)
    for _ in range(3):
        model(x).sum().backward()
        optimizer.step()
    seen = []

    def await_message(_):
        deadline_s = time.monotonic() + WAIT_S
        while SIM.counters()["to_device"] == seen[0]["to_device"]:
            assert time.monotonic() < deadline_s
            time.sleep(0.01)
        seen.append(SIM.counters())

    layers[-1].weight.register_hook(lambda _: seen.append(SIM.counters()))
    layers[0].weight.register_hook(await_message)
    torch.accelerator.synchronize()
    with SIM.counting() as used:
        model(x).sum().backward()
    assert seen[0]["waits"] == seen[1]["waits"] and used["waits"] == used["pageable"] == 0
    nbytes = 4 * (256 * 256 * BITS // 8 + 3 * 256)
    (neighbors,) = (ranks for ranks in HOSTS if RANK in ranks)
    assert (used["to_host"], used["to_device"]) == (nbytes / len(neighbors), nbytes * len(HOSTS))


# Each new training collects garbage.
gc.freeze()
for name in sys.argv[4:]:
    globals()[name]()
torch.save(RESULTS, f"results-{RANK}.pt")
dist.barrier()
