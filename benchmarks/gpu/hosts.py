"""What each of the two hosts times. The functions yield names with seconds, and are collective."""

from __future__ import annotations

import gc
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from statistics import median
from time import perf_counter
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel

import localsgd.torch as ours
from benchmarks.gpu.gpt import GPT, Size

type Figures = Iterator[tuple[str, float]]

PERIOD = 8
_LINK_BYTES_PER_S = 10e9 / 8
# Linux has this option of sockets, but Python has no name for it.
_SO_MAX_PACING_RATE = 47


def wrap_settings(size: Size) -> dict[int, dict[str, int]]:
    local = {"period": PERIOD, "bits": 4, "fragments": 2, "delay": 3}
    return {0: {"bits": 2}, PERIOD * (1 + size.turns): local}


def seconds(work: Callable[[], object]) -> float:
    """From a barrier until the training's stream has ended on both hosts."""
    torch.accelerator.current_stream().synchronize()
    dist.barrier()
    start = perf_counter()
    work()
    torch.accelerator.current_stream().synchronize()
    dist.barrier()
    return perf_counter() - start


def step_seconds(module: nn.Module, optimizer: Any, rows: torch.Tensor, periods: int = 1) -> float:
    def train() -> None:
        for _ in range(periods * PERIOD):
            optimizer.zero_grad()
            module(rows).backward()
            optimizer.step()

    return seconds(train) / (periods * PERIOD)


def round_seconds(model: GPT, optimizer: Any, turns: int) -> float:
    """The time that a round after every second step adds to it. The steps have no passes."""
    for param in model.parameters():
        param.grad = torch.randn_like(param)
    times = [seconds(optimizer.step) for _ in range(2 * (1 + turns))]
    return median(times[3::2]) - median(times[2::2])


def time_steps(size: Size, device: torch.device) -> Figures:
    model, rows = _model_and_rows(size, device)
    inner = model.new_optimizer()
    sides = {
        "step without a round": ours.PostLocalSGDOptimizer(
            inner, ours.PeriodicModelAverager(10**6)
        ),
        "plain step": inner,
    }
    turns = [
        [step_seconds(model, side, rows) for side in sides.values()] for _ in range(1 + size.turns)
    ]
    yield from zip(sides, map(median, zip(*turns[1:], strict=True)), strict=True)


def time_rounds(size: Size, device: torch.device) -> Figures:
    methods: dict[str, Callable[[Any], Any]] = {
        "round of PostLocalSGDOptimizer": lambda inner: ours.PostLocalSGDOptimizer(
            inner, ours.PeriodicModelAverager(2, warmup_steps=1)
        ),
        "round of torch's": lambda inner: PostLocalSGDOptimizer(
            inner, PeriodicModelAverager(2, warmup_steps=1)
        ),
        "round of DiLoCo": lambda inner: ours.DiLoCo(inner, 2),
        "round of DiLoCo in 2 bits": lambda inner: ours.DiLoCo(
            inner, 2, compress=ours.codecs.TwoBit()
        ),
        "round of DiLoCo in 2 bits on the GPU": lambda inner: ours.DiLoCo(
            inner, 2, compress=ours.codecs.TwoBit(), outer_on_device=True
        ),
    }
    for name, method in methods.items():
        model, _ = _model_and_rows(size, device)
        yield name, round_seconds(model, method(model.new_optimizer()), size.turns)
        del model
        gc.collect()


def time_torchft(size: Size, device: torch.device) -> Figures:
    model, _ = _model_and_rows(size, device)
    diloco = import_module("benchmarks.pace.peers").torchft_diloco
    options = {"period": 2, "outer_lr": 0.7, "outer_momentum": 0.9, "address": "127.0.0.1"}
    with diloco(model, model.new_optimizer(), **options) as optimizer:
        round_s = round_seconds(model, optimizer, size.turns)
    # It skips a round that fails, which the end of the block reports.
    yield "round of torchft's", round_s


def time_wrap(size: Size, device: torch.device) -> Figures:
    """Runs under ``wrap`` with ``wrap_settings``."""
    model, rows = _model_and_rows(size, device)
    wrapper = DistributedDataParallel(model)
    optimizer = model.new_optimizer()
    times = [step_seconds(wrapper, optimizer, rows) for _ in range(1 + size.turns)]
    yield "wrap in 2 bits", median(times[1:])
    step_seconds(wrapper, optimizer, rows, periods=2)
    _limit_connections()
    # Without a pause between periods, in which their rounds could catch up.
    yield "wrap in local steps at 10 Gbit/s", step_seconds(wrapper, optimizer, rows, size.turns + 1)


def _model_and_rows(size: Size, device: torch.device) -> tuple[GPT, torch.Tensor]:
    model = GPT(size, device)
    torch.manual_seed(dist.get_rank())
    return model, torch.randint(size.vocabulary, (size.rows, size.length + 1)).to(device)


def _limit_connections() -> None:
    """Lets the kernel pace each connection of this process, which needs no root."""
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            if os.readlink(f"/proc/self/fd/{descriptor}").startswith("socket:"):
                with socket.socket(fileno=os.dup(int(descriptor))) as connection:
                    connection.setsockopt(
                        socket.SOL_SOCKET, _SO_MAX_PACING_RATE, round(_LINK_BYTES_PER_S)
                    )
