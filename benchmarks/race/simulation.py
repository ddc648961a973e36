"""The formulas of the race's methods and its GPT, for all workers in one JAX program.

A training takes a quarter of the processor time of a real one, which makes tuning affordable. The
random numbers differ from torch's, so only means over seeds compare with the race.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import cache, partial
from typing import Any, NamedTuple, TypeAlias

import jax
import jax.numpy as jnp
import numpy as np
from chars import ALPHABET, HELD_OUT, LEARNT, read_modules

from benchmarks.race import entries
from benchmarks.race.runs import Entry

Array: TypeAlias = Any
WORKERS, BATCH, CONTEXT, WIDTH, HEADS, LAYERS = entries.WORKERS["gpt"], 4, 32, 32, 4, 2
# The matrices of the layers, the two embeddings, and the gains.
_SHAPES = [(WIDTH, 3 * WIDTH), (WIDTH, WIDTH), (WIDTH, 4 * WIDTH), (WIDTH, 4 * WIDTH)] * LAYERS
_SHAPES += [(len(ALPHABET), WIDTH), (CONTEXT, WIDTH), (2 * LAYERS + 1, WIDTH)]
_ENDS = np.cumsum([math.prod(shape) for shape in _SHAPES]).tolist()
_BLOCK, _STEPS_PER_CALL = 256, 100
_SIZE = -(-_ENDS[-1] // _BLOCK) * _BLOCK
_DEFAULTS = {"period": 1, "fragments": 1, "delay": 0, "bits": 32, "alpha": 0.0}
_DEFAULTS |= {"outer_lr": 1.0, "outer_momentum": 0.0, "lr_factor": 1.0, "beta1": 1.0}
_DEFAULTS |= {"beta_power": float("inf")}
_DEFAULTS |= {"direct": 0, "outer_ramp": 0, "beta2_root": 1, "decay_factor": 1, "moment_period": 0}
_DEFAULTS |= {"lr_recovery": 0.0}


class State(NamedTuple):
    """Flat parameters, and arrays of their size; the first five have a row for each worker."""

    params: Array
    mean: Array
    square: Array
    error: Array
    snapshot: Array
    agreed: Array
    anchor: Array
    velocity: Array
    error_of_mean: Array
    bases: list[Array]


def last_loss(entry: Entry, seed: int) -> float:
    """The held-out loss of the workers' mean after the training, in bits per character."""
    random = np.random.default_rng(seed)
    start = (0.02 * random.standard_normal(_SIZE)).astype(np.float32)
    *matrices, _, _, gains = _parts(start)
    for added in matrices[1::2]:
        added /= math.sqrt(2 * LAYERS)
    gains[:], start[_ENDS[-1] :] = 1, 0
    rank, each = entry.options.get("rank", 0), np.tile(start, (WORKERS, 1))
    bases = [random.standard_normal((n, rank), np.float32) for _, n in _SHAPES[:-1] if rank]
    zeros = np.zeros_like(each)
    state = State(each, zeros, zeros, zeros, each, start, start, zeros[0], zeros[0], bases)
    learn = _windows(LEARNT)
    order = np.resize(random.permutation(len(learn)), (entry.steps, WORKERS, BATCH))
    given = {**_DEFAULTS, **entry.options, "steps": entry.steps, "lr": entry.lr, "beta": entry.beta}
    numbers = {name: float(value) for name, value in given.items()}
    kind = (entry.inner, "period" in entry.options, entry.method == entries.TORCHFT)
    for steps in np.arange(entry.steps).reshape(-1, _STEPS_PER_CALL):
        state = _train(*kind, state, numbers, steps, learn[order[steps]])
    return float(_loss(_parts(state.params.mean(0)), _windows(HELD_OUT)[:1024])) / math.log(2)


@cache
def _windows(modules: str) -> Array:
    text = read_modules(modules).astype(np.int32)
    return text[: len(text) - len(text) % (CONTEXT + 1)].reshape(-1, CONTEXT + 1)


def _parts(flat: Array) -> list[Array]:
    spans = zip([0, *_ENDS], _ENDS, _SHAPES, strict=False)
    return [flat[..., start:end].reshape(*flat.shape[:-1], *shape) for start, end, shape in spans]


def _replaced(flat: Array, first_parts: list[Array]) -> Array:
    rows = [part.reshape(*flat.shape[:-1], -1) for part in first_parts]
    return jnp.concatenate([*rows, flat[..., _ENDS[len(rows) - 1] :]], -1)


def _loss(parts: list[Array], windows: Array) -> Array:
    *matrices, letters, places, gains = parts
    hidden = (letters[windows[:, :-1]] + places).reshape(-1, WIDTH)
    future = jnp.triu(jnp.full((CONTEXT, CONTEXT), -1e4), 1)

    def normalized(index: int) -> Array:
        return jax.nn.standardize(hidden, algorithm="stable") * gains[index]

    for layer in range(LAYERS):
        qkv, attended, up, down = matrices[4 * layer : 4 * layer + 4]
        heads = (normalized(2 * layer) @ qkv).reshape(-1, CONTEXT, 3, HEADS, WIDTH // HEADS)
        q, k, v = heads.transpose(2, 0, 3, 1, 4)
        mixed = jax.nn.softmax(q @ k.mT / math.sqrt(WIDTH // HEADS) + future) @ v
        hidden += mixed.transpose(0, 2, 1, 3).reshape(-1, WIDTH) @ attended
        hidden += jax.nn.gelu(normalized(2 * layer + 1) @ up) @ down.T
    scores = jax.nn.log_softmax(normalized(2 * LAYERS) @ letters.T)
    return -jnp.take_along_axis(scores, windows[:, 1:].reshape(-1, 1), 1).mean()


@partial(jax.jit, static_argnums=(0, 1, 2))
def _train(
    inner: str,
    is_local: bool,
    overwrites: bool,
    state: State,
    numbers: Mapping[str, Array],
    steps: Array,
    batches: Array,
) -> State:
    def gradient(own: tuple[Array, Array]) -> Array:
        return _replaced(jnp.zeros(_SIZE), jax.grad(_loss)(_parts(own[0]), own[1]))

    def train(state: State, given: tuple[Array, Array]) -> tuple[State, None]:
        step, windows = given
        grads = jax.lax.map(gradient, (state.params, windows))
        if not is_local:
            state, grads = _power_sgd(state, grads) if state.bases else _mean(state, grads, numbers)
        state = _inner_step(inner, state, grads, step, numbers)
        return _rounds(state, step + 1, numbers, overwrites) if is_local else state, None

    trained: State = jax.lax.scan(train, state, (steps, batches))[0]
    return trained


def _mean(state: State, grads: Array, numbers: Mapping[str, Array]) -> tuple[State, Array]:
    """Averages gradients; in 8 bits as ``E5M2``, and in fewer with error feedback."""
    bits = numbers["bits"]

    def compressed(values: Array) -> Array:
        rounded = jax.lax.reduce_precision(values, exponent_bits=8, mantissa_bits=2)
        return jnp.where(bits == 8, rounded, _quantized(values, bits))

    sent = compressed(own := grads + state.error)
    result = compressed(mean := sent.mean(0) + state.error_of_mean)
    errors = {"error": (own - sent) * (bits < 8), "error_of_mean": (mean - result) * (bits < 8)}
    return state._replace(**errors), jnp.broadcast_to(result, grads.shape)


def _power_sgd(state: State, grads: Array) -> tuple[State, Array]:
    own = grads + state.error
    approximations, bases = [], []
    for matrix, basis in zip(_parts(own.mean(0)), state.bases, strict=False):
        left = jnp.linalg.qr(matrix @ basis)[0]
        bases.append(matrix.T @ left)
        approximations.append(left @ bases[-1].T)
    result = jnp.broadcast_to(_replaced(own.mean(0), approximations), grads.shape)
    return state._replace(error=own - result, bases=bases), result


def _inner_step(
    inner: str, state: State, grads: Array, step: Array, numbers: Mapping[str, Array]
) -> State:
    """As ``tasks.inner_optimizers``, with clipping and the schedule of ``tasks.rate``."""
    grads /= jnp.maximum(jnp.linalg.norm(grads, axis=1, keepdims=True), 1)
    rise = numbers["steps"] // 20
    decayed = 0.525 + 0.475 * jnp.cos(jnp.pi * (step - rise) / (numbers["steps"] - rise))
    decayed *= jnp.minimum(1 / numbers["lr_factor"], decayed ** -numbers["lr_recovery"])
    lr = numbers["lr"] * numbers["lr_factor"] * jnp.where(step < rise, (step + 1) / rise, decayed)
    limit = jnp.maximum(numbers["beta1"], numbers["beta"] ** numbers["beta_power"])
    beta = jnp.minimum(numbers["beta"], limit)
    beta2 = 0.95 ** (1 / numbers["beta2_root"])
    mean = beta * state.mean + (1 - beta) * grads
    square = beta2 * state.square + (1 - beta2) * grads**2
    move = mean / (1 - beta ** (step + 1)) / (jnp.sqrt(square / (1 - beta2 ** (step + 1))) + 1e-8)
    if inner == "Muon":
        matrices = _parts(grads + beta * (mean - grads))[: 4 * LAYERS]
        move = _replaced(move, [_orthogonalized(matrix) for matrix in matrices])
    move += 0.1 * numbers["decay_factor"] * state.params * (np.arange(_SIZE) < _ENDS[-2])
    return state._replace(params=state.params - lr * move, mean=mean, square=square)


def _orthogonalized(x: Array) -> Array:
    x /= jnp.linalg.norm(x, axis=(1, 2), keepdims=True) + 1e-7
    for _ in range(5):
        gram = x @ x.mT
        x = 3.4445 * x + (2.0315 * gram @ gram - 4.775 * gram) @ x
    return 0.2 * math.sqrt(x.shape[2]) * x


def _rounds(state: State, step: Array, numbers: Mapping[str, Array], overwrites: bool) -> State:
    """Starts and ends the rounds of the fragments that are due after this step.

    localsgd keeps the progress during a delay. torchft overwrites it, except the share ``alpha``.
    """
    period, fragments, delay = numbers["period"], numbers["fragments"], numbers["delay"]
    fragment = np.arange(_SIZE) // _BLOCK * fragments // (_SIZE // _BLOCK)
    first = (fragment + 1) * period // fragments
    starts, ends = ((at >= first) & ((at - first) % period == 0) for at in (step, step - delay))

    is_direct, every = numbers["direct"] > 0, numbers["moment_period"]

    def end(state: State, where: Array) -> State:
        own = state.params
        kept = numbers["alpha"] * (own - state.agreed) if overwrites else own - state.snapshot
        return state._replace(params=jnp.where(where, state.agreed + kept, own))

    def start(state: State) -> State:
        number = (step - first) // period + 1
        momentum = jnp.minimum(numbers["outer_momentum"], number / (number + numbers["outer_ramp"]))
        sent = _quantized(own := state.params - state.agreed + state.error, numbers["bits"])
        delta = state.anchor - state.agreed - sent.mean(0)
        velocity = momentum * state.velocity + delta
        anchor = state.anchor - numbers["outer_lr"] * (delta + momentum * velocity)
        change = anchor - state.agreed + state.error_of_mean
        result = jnp.where(is_direct, change, _quantized(change, numbers["bits"]))
        # In direct rounds, what was not sent counts as progress since the snapshot.
        kept = is_direct * (own - sent)
        new = {"error": own - sent - kept, "snapshot": state.params - kept, "velocity": velocity}
        new |= {"anchor": anchor, "agreed": state.agreed + result, "error_of_mean": change - result}
        return state._replace(
            **{k: jnp.where(starts, v, getattr(state, k)) for k, v in new.items()}
        )

    shares = starts[0] & (every > 0) & (step % jnp.maximum(every, 1) < period)
    state = end(jax.lax.cond(shares, _share_moments, lambda it: it, state), ends & (delay > 0))
    return end(jax.lax.cond(starts.any(), start, lambda same: same, state), ends & (delay == 0))


def _share_moments(state: State) -> State:
    def raised(own: Array) -> Array:
        rows, columns = own.mean((0, 2)), own.mean((0, 1))
        return jnp.maximum(own, jnp.outer(rows / (rows.mean() + 1e-30), columns))

    matrices = _parts(state.square)[:-1]
    return state._replace(square=_replaced(state.square, [raised(it) for it in matrices]))


def _quantized(values: Array, bits: Array) -> Array:
    """As the codecs ``Sign``, ``TwoBit`` and ``Int8`` for 1, 2 and 8 bits; otherwise exact."""
    blocks = values.reshape(*values.shape[:-1], -1, _BLOCK)
    sizes = jnp.abs(blocks)

    def mean_of(chosen: Array) -> Array:
        total = (sizes * chosen).sum(-1, keepdims=True)
        return total / jnp.maximum(chosen.sum(-1, keepdims=True), 1)

    def one() -> Array:
        return jnp.copysign(sizes.mean(-1, keepdims=True), blocks)

    def two() -> Array:
        large = sizes > 0.9816 * jnp.sqrt((sizes**2).mean(-1, keepdims=True))
        return jnp.copysign(jnp.where(large, mean_of(large), mean_of(~large)), blocks)

    def eight() -> Array:
        scale = sizes.max(-1, keepdims=True) / 127 + 1e-30
        return jnp.round(blocks / scale) * scale

    which = jnp.select([bits == 1, bits == 2, bits == 8], [0, 1, 2], 3)
    return jax.lax.switch(which, [one, two, eight, lambda: blocks]).reshape(values.shape)
