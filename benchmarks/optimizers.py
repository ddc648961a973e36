"""The rule with each optimizer of torch.optim and ten of timm, which must be installed.

    localsgd wrap torchrun --nproc-per-node 2 benchmarks/optimizers.py

Run it with LOCALSGD_HOSTS=1+1 and LOCALSGD_SLOW_LINK=1. It tunes each rate on whole batches, which
is what DDP computes, and prints the held-out loss of that and of local steps. Run it again with
``--settings '{0: dict(period=8)}'`` for plain averaging; the rates are kept in ``out/``.
"""

from __future__ import annotations

import gc
import json
import sys
from importlib import import_module
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy

STEPS, BATCH, SEEDS, RATES = 240, 32, (1, 2), (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0)
_TUNED = Path("out/optimizers.json")
_OF_TORCH = "ASGD Adadelta Adafactor Adagrad Adam AdamW Adamax LBFGS Muon NAdam RAdam RMSprop Rprop"
_OF_TIMM = "adabelief adafactorbv adamp adan lamb lars lion madgrad nadamw rmsproptf"
NAMES = [*_OF_TORCH.split(), "SparseAdam", "SGD+momentum", "RMSprop+momentum", *_OF_TIMM.split()]


def optimizer_of(name: str, net: nn.Module, rate: float) -> Any:
    if name.islower():
        return import_module("timm.optim").create_optimizer_v2(net, name, lr=rate)
    kind, _, momentum = name.partition("+")
    options = {"momentum": 0.9} if momentum else {"max_iter": 1, "history_size": 5}
    return getattr(torch.optim, kind)(
        net.parameters(), rate, **options if momentum or kind == "LBFGS" else {}
    )


def final_loss(name: str, rate: float, seed: int, *, is_shared: bool = False) -> float:
    """Learns the classes that a random network gives, with a rate that falls linearly."""
    torch.manual_seed(seed)
    x = torch.randn(STEPS * BATCH + 2000, 16)
    y = ((x @ torch.randn(16, 8) / 3).tanh() @ torch.randn(8, 4)).argmax(1)
    net = nn.Sequential(nn.Linear(16, 32, bias=False), nn.Tanh(), nn.Linear(32, 4, bias=False))
    model = nn.parallel.DistributedDataParallel(net) if is_shared else net
    optimizer = optimizer_of(name, net, rate)
    for step, batch in enumerate(torch.arange(STEPS * BATCH).view(STEPS, 2, -1)):
        rows = batch[dist.get_rank()] if is_shared else batch.flatten()

        def closure(rows: torch.Tensor = rows) -> Any:
            optimizer.zero_grad()
            loss: Any = cross_entropy(model(x[rows]), y[rows])
            loss.backward()
            for param in net.parameters() if name == "SparseAdam" else ():
                assert param.grad is not None
                param.grad = param.grad.to_sparse()
            return loss

        optimizer.param_groups[0]["lr"] = rate * (1 - step / STEPS)
        optimizer.step(closure)
    return cross_entropy(net(x[-2000:]), y[-2000:]).nan_to_num(torch.inf).item()


def tuned(name: str) -> tuple[float, float]:
    """The best rate for another seed, and its loss. The ranks share the work."""
    losses, rank = torch.zeros(len(RATES)), dist.get_rank()
    losses[rank::2] = torch.tensor([final_loss(name, rate, 0) for rate in RATES[rank::2]])
    dist.all_reduce(losses)
    rate = RATES[int(losses.argmin())]
    dist.all_reduce(loss := torch.tensor(final_loss(name, rate, SEEDS[rank]) / 2))
    return rate, loss.item()


def main() -> None:
    known = json.loads(_TUNED.read_text()) if _TUNED.exists() else {}
    dist.init_process_group("gloo")
    import_module("timm.optim")
    gc.freeze()
    for name in sys.argv[1:] or NAMES:
        rate, exact = known[name] = known.get(name) or tuned(name)
        local = fmean(final_loss(name, rate, seed, is_shared=True) for seed in SEEDS)
        if dist.get_rank() == 0:
            print(f"| {name} | {rate} | {exact:.3f} | {local:.3f} |", flush=True)
            _TUNED.parent.mkdir(exist_ok=True)
            _TUNED.write_text(json.dumps(known))
    dist.barrier()


if __name__ == "__main__":
    main()
