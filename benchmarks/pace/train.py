"""A script for DDP whose passes sleep, as a host does while its GPU computes.

Rank 0 writes the time of a step without communication, and that of each step of the training.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

_LAYERS, _WIDTH, _LAYERS_PER_PAUSE = 48, 1024, 8


class Layer(torch.autograd.Function):
    """Passes its input on, and returns a given gradient after a pause."""

    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor, gradient: Tensor, pause_s: float) -> Any:
        context.gradient, context.pause_s = gradient, pause_s
        return x.clone()

    @staticmethod
    def backward(context: Any, x: Tensor) -> Any:
        if context.pause_s:
            time.sleep(context.pause_s)
        return x, context.gradient.detach(), None, None


class Model(nn.Module):
    """A third of a step is the forward pass."""

    def __init__(self, count: float, dtype: torch.dtype, step_s: float) -> None:
        super().__init__()
        torch.manual_seed(0)
        values = (0.02 * torch.randn(int(count / _LAYERS / _WIDTH), _WIDTH)).to(dtype)
        self.weights = nn.ParameterList(values.clone() for _ in range(_LAYERS))
        self._gradients = [values.roll(dist.get_rank(), 0) for _ in range(_LAYERS)]
        self._step_s = step_s

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(self._step_s / 3)
        pause_s = 2 / 3 * self._step_s * _LAYERS_PER_PAUSE / _LAYERS
        for number, pair in enumerate(zip(self.weights, self._gradients, strict=True), 1):
            x = Layer.apply(x, *pair, 0 if number % _LAYERS_PER_PAUSE else pause_s)
        return x


class AdamW(torch.optim.AdamW):
    """Changes only a row of each matrix, since the real step would run on the GPU."""

    # AutoSGD must choose as it does for torch's own step, not as for an untested one.
    @wraps(torch.optim.AdamW.step)
    def step(self, closure: Any = None) -> Any:
        for weight in self.param_groups[0]["params"]:
            weight.data[0].sub_(weight.grad[0], alpha=0.05)


@contextmanager
def distributed(given: argparse.Namespace, model: nn.Module) -> Iterator[tuple[nn.Module, Any]]:
    """The module and the optimizer for the loop."""
    optimizer = AdamW(model.parameters())
    if given.peer:
        from benchmarks.pace.peers import PEERS

        with PEERS[given.peer](model, optimizer, **given.options) as stepping:
            yield model, stepping
    else:
        yield DistributedDataParallel(model), optimizer


def timed_step(module: nn.Module, optimizer: Any = None, collectives: int = 0) -> float:
    begin_s = time.perf_counter()
    (optimizer or module).zero_grad()
    module(torch.ones(())).backward()
    if optimizer is not None:
        optimizer.step()
    for _ in range(collectives):
        dist.all_reduce(torch.ones(()))
    return round(time.perf_counter() - begin_s, 4)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("result", type=Path)
    parser.add_argument("steps", type=int)
    parser.add_argument("millions", type=float, help="of parameters")
    parser.add_argument("dtype", type=lambda name: getattr(torch, name))
    parser.add_argument("step_s", type=float)
    parser.add_argument("--collectives", type=int, default=0, help="small ones, in every step")
    parser.add_argument("--peer", help="one of peers.py instead of DDP")
    parser.add_argument("--options", type=json.loads, default={}, help="the peer's")
    given = parser.parse_args()
    dist.init_process_group("gloo")
    model = Model(1e6 * given.millions, given.dtype, given.step_s)
    bare_s = min(timed_step(model) for _ in range(2))
    with distributed(given, model) as (module, optimizer):
        dist.barrier()
        seconds = [timed_step(module, optimizer, given.collectives) for _ in range(given.steps)]
    if dist.get_rank() == 0:
        given.result.write_text(json.dumps({"bare_s": bare_s, "seconds": seconds}))
    dist.barrier()


if __name__ == "__main__":
    main()
