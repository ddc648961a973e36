"""What a user of numpy and mpi4py would write without localsgd.

A round changes a flat array in place. Functions that make a round get the initial values.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import numpy as np
from mpi4py import MPI

from benchmarks.features.rows import Array, Side

Round = Callable[[Array], object]
MakeRound = Callable[[Array], Round]
Encode = Callable[[Array], tuple[Array, ...]]

WORLD = MPI.COMM_WORLD
# The share of values that sparse rounds send is one in so many.
SPARSITY = 64


def mean(flat: Array) -> Array:
    WORLD.Allreduce(MPI.IN_PLACE, flat)
    flat *= 1 / WORLD.size
    return flat


def packed(arrays: Iterable[Array]) -> Array:
    return np.concatenate([array.ravel() for array in arrays], dtype=np.float32)


def on_packed(given: Iterable[Array], make_round: MakeRound) -> Side:
    """Copies the arrays into one buffer of float32, takes a round, and copies them back."""
    arrays = list(given)
    flat = packed(arrays)
    change = make_round(flat)
    parts = np.split(flat, np.cumsum([array.size for array in arrays])[:-1])
    pairs = [(array, part.reshape(array.shape)) for array, part in zip(arrays, parts, strict=True)]

    def take_round() -> None:
        for array, view in pairs:
            view[...] = array
        change(flat)
        for array, view in pairs:
            array[...] = view

    return take_round


def means(given: Iterable[Array]) -> dict[str, Side]:
    """The two usual ways to average arrays."""
    arrays = list(given)
    return {
        "packed Allreduce": on_packed(arrays, plain),
        "Allreduce of each": lambda: [mean(array) for array in arrays],
    }


def plain(start: Array) -> Round:
    return mean


def checked(start: Array) -> Round:
    return lambda flat: (WORLD.allreduce(bool(np.isfinite(flat).all())), mean(flat))


def outer_step(start: Array) -> Round:
    anchor = start.copy()
    velocity = np.zeros_like(start)

    def change(flat: Array) -> None:
        nonlocal anchor, velocity
        delta = anchor - mean(flat)
        velocity *= 0.9
        velocity += delta
        anchor -= 0.7 * (delta + 0.9 * velocity)
        flat[...] = anchor

    return change


def elastic(start: Array) -> Round:
    center = start.copy()

    def change(flat: Array) -> None:
        nonlocal center
        pull = (flat - center) * (0.9 / WORLD.size)
        flat -= pull
        WORLD.Allreduce(MPI.IN_PLACE, pull)
        center += pull

    return change


def with_neighbor(start: Array) -> Round:
    """Gossip in a ring of two."""
    other = np.empty_like(start)
    peer = 1 - WORLD.rank

    def change(flat: Array) -> None:
        WORLD.Sendrecv(flat, peer, recvbuf=other, source=peer)
        flat += other
        flat *= 0.5

    return change


def low_rank(matrix: Array, rank: int) -> Side:
    """PowerSGD on the changes of one matrix, with error feedback."""
    anchor = matrix.copy()
    error = np.zeros_like(matrix)
    right = np.random.default_rng(0).standard_normal((matrix.shape[1], rank), np.float32)

    def take_round() -> None:
        nonlocal anchor, error, right
        error += matrix - anchor
        left = np.linalg.qr(mean(error @ right))[0]
        right = mean(error.T @ left)
        delta = left @ right.T
        error -= delta
        anchor += delta
        matrix[...] = anchor

    return take_round


def int8(start: Array) -> Round:
    def encode(values: Array) -> tuple[Array, ...]:
        scale = np.abs(values).max(keepdims=True) / 127 + np.float32(1e-30)
        return np.rint(values / scale).astype(np.int8), scale

    return _compressed(start, encode, np.multiply)


def float16(start: Array) -> Round:
    return _compressed(start, lambda x: (x.astype(np.float16),), lambda x: x.astype(np.float32))


def sign(start: Array) -> Round:
    def encode(values: Array) -> tuple[Array, ...]:
        return np.packbits(values > 0), np.abs(values).mean(keepdims=True)

    def decode(bits: Array, scale: Array) -> Array:
        values: Array = np.unpackbits(bits, count=start.size) * (2 * scale) - scale
        return values

    return _compressed(start, encode, decode)


def top_k(start: Array) -> Round:
    k = start.size // SPARSITY
    return _sparse(start, lambda values: np.argpartition(np.abs(values), -k)[-k:])


def random_k(start: Array) -> Round:
    rng = np.random.default_rng(0)
    k = start.size // SPARSITY
    return _sparse(start, lambda values: rng.choice(values.size, k, replace=False, shuffle=False))


def _sparse(start: Array, choose: Callable[[Array], Array]) -> Round:
    def encode(values: Array) -> tuple[Array, ...]:
        places = choose(values).astype(np.int32)
        return places, values[places]

    def decode(places: Array, values: Array) -> Array:
        delta = np.zeros_like(start)
        delta[places] = values
        return delta

    return _compressed(start, encode, decode)


def _compressed(start: Array, encode: Encode, decode: Callable[..., Array]) -> Round:
    """A round with error feedback; ``decode`` gets the arrays that ``encode`` returns."""
    anchor = start.copy()
    error = np.zeros_like(start)

    def change(flat: Array) -> None:
        nonlocal anchor, error
        error += flat - anchor
        for rank, message in enumerate(zip(*map(_gathered, encode(error)), strict=True)):
            delta = decode(*message)
            anchor += delta / WORLD.size
            if rank == WORLD.rank:
                error -= delta
        flat[...] = anchor

    return change


def _gathered(array: Array) -> Array:
    result = np.empty((WORLD.size, *array.shape), array.dtype)
    WORLD.Allgather(array.view(np.uint8), result.view(np.uint8))
    return result
