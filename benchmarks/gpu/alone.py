"""What one process times with the GPU to itself. The functions yield names with seconds."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from statistics import median
from time import perf_counter
from typing import Any

import torch

from benchmarks.gpu.gpt import Size
from benchmarks.gpu.hosts import Figures
from localsgd import LocalSGD, solo
from localsgd.comm.codecs.levels import Levels
from localsgd.torch.gradients.device_codec import Operations, device_codec, prepare_kernels


def median_seconds(work: Callable[[], object], turns: int) -> float:
    times = []
    for _ in range(2 + turns):
        start = perf_counter()
        work()
        times.append(perf_counter() - start)
    return median(times[2:])


def time_codecs(size: Size, device: torch.device) -> Figures:
    """Encodes the matrices of the model's blocks, and decodes the messages of two hosts."""
    tiles = torch.randn(3 * size.layers, 4 * size.width, size.width, device=device)

    def compress(way: Any, codec: Levels) -> None:
        for tile in tiles:
            records = tile.new_zeros(codec.record_bytes(*tile.shape), dtype=torch.uint8)
            way.encode(codec, [tile], records)
            # The exchange waits for each message.
            torch.accelerator.synchronize()
            way.decode_sum(codec, records.expand(2, -1), {0: 0.5, 1: 0.5}, [tile])
        torch.accelerator.synchronize()

    for codec in (Levels(4), Levels(2)):
        name = f"codec in {codec.bits} bits"
        yield (
            f"{name} without Triton",
            median_seconds(partial(compress, Operations(), codec), size.turns),
        )
        prepare_kernels(codec, [torch.nn.Parameter(tiles)])
        if not isinstance(kernels := device_codec(codec, tiles), Operations):
            yield name, median_seconds(partial(compress, kernels, codec), size.turns)


def time_jax(size: Size, device: torch.device) -> Figures:
    """Steps of a residual network with as many parameters as the model's blocks."""
    import jax
    import optax

    from localsgd.jax import Optax

    width = 2 * size.width
    keys = jax.random.split(jax.random.key(0), 3 * size.layers)
    params = [jax.random.normal(key, (width, width)) / width**0.5 for key in keys]
    batch = jax.random.normal(keys[0], (size.rows * size.length, width))
    adamw = optax.adamw(1e-4)

    def loss(params: Any, x: Any) -> Any:
        for weight in params:
            x = x + jax.numpy.tanh(x @ weight)
        return (x**2).mean()

    def update(params: Any, state: Any, x: Any) -> Any:
        value, gradients = jax.value_and_grad(loss)(params, x)
        updates, state = adamw.update(gradients, state, params)
        return optax.apply_updates(params, updates), state, value

    model = Optax(params, adamw, loss, solo())
    training = LocalSGD(model, period=10**6)
    local_step = partial(training.step, partial(model.add_gradient, batch))
    yield "local step of Optax", median_seconds(local_step, size.turns)

    state = adamw.init(params)
    jitted = jax.jit(update, donate_argnums=(0, 1))

    def plain_step() -> None:
        nonlocal params, state
        params, state, value = jitted(params, state, batch)
        float(value)

    yield "step of jitted optax", median_seconds(plain_step, size.turns)
