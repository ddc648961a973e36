"""The models of the tasks, each with its data; they have 300 to 9,000 parameters."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import pairwise

import jax
import jax.numpy as jnp
import numpy as np

from benchmarks.tasks import data
from benchmarks.tasks.data import SYMBOLS, Array

type Params = dict[str, Array]
type Random = np.random.Generator


@dataclass(frozen=True, eq=False)
class Model:
    """A model with its data.

    Attributes:
        start: makes initial parameters. Muon takes the matrices whose names start with "w".
        loss: the mean loss of parameters on some rows.
        sources: rows to learn from. Each fills its own part of a batch, which workers divide.
        held_out: rows for evaluation.
        error: evaluates a model whose loss does not say how good it is.
    """

    start: Callable[[Random], Params]
    loss: Callable[[Params, Array], Array]
    sources: Sequence[Array]
    held_out: Array
    error: Callable[[Params, Array], Array] | None = None


def _matrix(random: Random, rows: int, columns: int, gain: float = 1.0) -> Array:
    return random.normal(0, gain / math.sqrt(rows), (rows, columns))


def _layers(random: Random, *sizes: int, tag: str = "") -> Params:
    params: Params = {}
    for i, (inputs, outputs) in enumerate(pairwise(sizes)):
        params |= {f"w{tag}{i}": _matrix(random, inputs, outputs), f"b{tag}{i}": np.zeros(outputs)}
    return params


def _mlp(p: Params, x: Array, tag: str = "", act: Callable[[Array], Array] = jax.nn.relu) -> Array:
    depth = 0
    while f"w{tag}{depth}" in p:
        x = (act(x) if depth else x) @ p[f"w{tag}{depth}"] + p[f"b{tag}{depth}"]
        depth += 1
    return x


def _cross_entropy(scores: Array, labels: Array) -> Array:
    chosen = jax.nn.one_hot(labels.astype(int), scores.shape[-1])
    return -(chosen * jax.nn.log_softmax(scores)).sum(-1).mean()


def _rms_norm(x: Array) -> Array:
    return x * jax.lax.rsqrt((x * x).mean(-1, keepdims=True) + 1e-6)


@cache
def gpt(kind: str = "code") -> Model:
    """A transformer of one layer that reads 8 characters."""
    context, width = 8, 24
    shapes = {"letters": (SYMBOLS, width), "places": (context, width), "wqkv": (width, 3 * width)}
    shapes |= {"wout": (width, width), "wup": (width, 3 * width), "wdown": (3 * width, width)}

    def start(random: Random) -> Params:
        gains = {name: np.ones(width) for name in ("gain0", "gain1", "gain2")}
        return {name: random.normal(0, 0.04, shape) for name, shape in shapes.items()} | gains

    def loss(p: Params, rows: Array) -> Array:
        h = (jax.nn.one_hot(rows[:, :-1], SYMBOLS) @ p["letters"] + p["places"]).reshape(-1, width)
        qkv = (_rms_norm(h) * p["gain0"] @ p["wqkv"]).reshape(-1, context, 3 * width)
        q, k, v = jnp.split(qkv, 3, -1)
        future = np.triu(np.full((context, context), -1e4, np.float32), 1)
        h += (jax.nn.softmax(q @ k.mT / width**0.5 + future) @ v).reshape(h.shape) @ p["wout"]
        h += jax.nn.relu(_rms_norm(h) * p["gain1"] @ p["wup"]) @ p["wdown"]
        return _cross_entropy(_rms_norm(h) * p["gain2"] @ p["letters"].T, rows[:, 1:].ravel())

    learn, held_out = data.text(kind, context + 1, 2048)
    return Model(start, loss, [learn], held_out)


@cache
def characters(*kinds: str, thinned: int = 1) -> Model:
    """An MLP that reads 6 characters, of one kind of text or of several."""

    def start(random: Random) -> Params:
        head = {"head": _matrix(random, 48, SYMBOLS, 0.3), "bias": np.zeros(SYMBOLS)}
        return {"letters": random.standard_normal((SYMBOLS, 8))} | _layers(random, 48, 48) | head

    def loss(p: Params, rows: Array) -> Array:
        hidden = jax.nn.relu(_mlp(p, p["letters"][rows[:, :-1]].reshape(len(rows), -1)))
        return _cross_entropy(hidden @ p["head"] + p["bias"], rows[:, -1])

    texts = [data.text(kind, 7, 16384 // len(kinds), thinned=thinned) for kind in kinds]
    return Model(start, loss, [it[0] for it in texts], np.concatenate([it[1] for it in texts]))


@cache
def regression() -> Model:
    """A ReLU network that imitates another network."""

    def loss(p: Params, rows: Array) -> Array:
        return ((_mlp(p, rows[:, :16]) - rows[:, 16:]) ** 2).mean()

    learn, held_out = data.teacher()
    return Model(lambda random: _layers(random, 16, 32, 32, 8), loss, [learn], held_out)


@cache
def cnn() -> Model:
    """Two convolutions with BatchNorm over 8 images; in evaluation over all images."""
    learn, held_out = data.digits()

    def start(random: Random) -> Params:
        params = {"w0": _matrix(random, 16, 16), "w1": _matrix(random, 64, 16)}
        params |= {"gain0": np.ones(16), "gain1": np.ones(16), "b0": np.zeros(16)}
        return params | {"b1": np.zeros(16), "head": _matrix(random, 64, 10, 0.5)}

    def loss(p: Params, rows: Array) -> Array:
        count, x = len(rows), rows[:, :64].reshape(-1, 8, 8, 1)
        groups = 1 if count == len(held_out) else max(1, count // 8)
        for i, (size, starts) in enumerate([(4, (0, 2, 4)), (2, (0, 1))]):
            patches = [x[:, a : a + size, b : b + size] for a in starts for b in starts]
            x = jnp.stack(patches, 1).reshape(-1, len(p[f"w{i}"])) @ p[f"w{i}"]
            x = jax.nn.standardize(x.reshape(groups, -1, 16), 1) * p[f"gain{i}"] + p[f"b{i}"]
            x = jax.nn.relu(x).reshape(count, len(starts), len(starts), 16)
        return _cross_entropy(x.reshape(count, -1) @ p["head"], rows[:, 64])

    return Model(start, loss, [learn], held_out)


@cache
def gan() -> Model:
    """A generator and a discriminator. The error is in the samples' mean and deviation."""

    def start(random: Random) -> Params:
        return _layers(random, 2, 32, 2, tag="g") | _layers(random, 2, 32, 1, tag="d")

    def network(p: Params, x: Array, tag: str) -> Array:
        return _mlp(p, x, tag, lambda h: jax.nn.leaky_relu(h, 0.2))

    def loss(p: Params, rows: Array) -> Array:
        fake, fixed = network(p, rows[:, 2:], "g"), jax.lax.stop_gradient
        scores = -network(p, rows[:, :2], "d"), network(p, fixed(fake), "d")
        return sum(jax.nn.softplus(it).mean() for it in (*scores, -network(fixed(p), fake, "d")))

    def error(p: Params, rows: Array) -> Array:
        fake = network(p, rows[:, 2:], "g")
        return jnp.linalg.norm(jnp.concatenate([fake.mean(0) - 2, fake.std(0) - 0.5]))

    learn, held_out = data.gaussian()
    return Model(start, loss, [learn], held_out[:1024], error)


@cache
def recurrent() -> Model:
    """A gated recurrent network that reads 6 characters of C."""
    width = 32

    def start(random: Random) -> Params:
        inputs = {"letters": random.normal(0, 0.5, (SYMBOLS, 2 * width))}
        return inputs | {"w": _matrix(random, width, 2 * width)} | _layers(random, width, SYMBOLS)

    def loss(p: Params, rows: Array) -> Array:
        def read(state: Array, given: Array) -> tuple[Array, Array]:
            gate, new = jnp.split(given + state @ p["w"], 2, -1)
            state += jax.nn.sigmoid(gate) * (jnp.tanh(new) - state)
            return state, state

        inputs = p["letters"][rows[:, :-1].T]
        states = jax.lax.scan(read, jnp.zeros((len(rows), width)), inputs)[1]
        return _cross_entropy(_mlp(p, states.reshape(-1, width)), rows[:, 1:].T.ravel())

    learn, held_out = data.text("headers", 7, 4096)
    return Model(start, loss, [learn], held_out)


@cache
def recommender() -> Model:
    """Embeddings of users and items, of which a batch has only some."""

    def start(random: Random) -> Params:
        counts = {"users": data.USERS, "items": data.ITEMS}
        return {name: random.normal(0, 0.1, (count, 8)) for name, count in counts.items()}

    def loss(p: Params, rows: Array) -> Array:
        users, items = rows[:, :2].astype(int).T
        return (((p["users"][users] * p["items"][items]).sum(1) - rows[:, 2]) ** 2).mean()

    learn, held_out = data.ratings()
    return Model(start, loss, [learn], held_out)


@cache
def diffusion() -> Model:
    """Predicts the noise that was added to a point."""

    def loss(p: Params, rows: Array) -> Array:
        waves = (rows[:, :3, None] * np.array([2, 4], np.float32)).reshape(len(rows), -1)
        x = jnp.hstack([rows[:, :3], jnp.sin(waves), jnp.cos(waves)])
        return ((_mlp(p, x, act=jax.nn.silu) - rows[:, 3:]) ** 2).mean()

    learn, held_out = data.noisy_spiral()
    return Model(lambda random: _layers(random, 15, 40, 40, 2), loss, [learn], held_out)


@cache
def autoencoder() -> Model:
    """Reconstructs digits from 8 numbers."""

    def loss(p: Params, rows: Array) -> Array:
        return ((_mlp(p, rows[:, :64], act=jnp.tanh) - rows[:, :64]) ** 2).mean()

    learn, held_out = data.digits()
    return Model(lambda random: _layers(random, 64, 24, 8, 24, 64), loss, [learn], held_out)


@cache
def residual(*, mirrored: bool = False) -> Model:
    """Classifies digits with two residual blocks."""

    def start(random: Random) -> Params:
        blocks = _layers(random, 24, 24, 24, tag="a") | _layers(random, 24, 24, 24, tag="b")
        return {"stem": _matrix(random, 64, 24), **blocks, "head": _matrix(random, 24, 10, 0.3)}

    def loss(p: Params, rows: Array) -> Array:
        h = rows[:, :64] @ p["stem"]
        for tag in "ab":
            h += _mlp(p, _rms_norm(h), tag)
        return _cross_entropy(_rms_norm(h) @ p["head"], rows[:, 64])

    learn, held_out = data.digits(mirrored=mirrored)
    return Model(start, loss, [learn], held_out)


def with_adapters(model: Model, frozen: Params, rank: int = 4) -> Model:
    """LoRA: trains a product of two thin matrices for each matrix of these parameters."""
    shapes = {name: it.shape for name, it in frozen.items() if it.ndim == 2}

    def start(random: Random) -> Params:
        down = {f"{name}_down": _matrix(random, rows, rank) for name, (rows, _) in shapes.items()}
        return down | {f"{name}_up": np.zeros((rank, it[1])) for name, it in shapes.items()}

    def loss(p: Params, rows: Array) -> Array:
        adapted = {name: frozen[name] + p[f"{name}_down"] @ p[f"{name}_up"] for name in shapes}
        return model.loss(frozen | adapted, rows)

    return Model(start, loss, model.sources, model.held_out)
