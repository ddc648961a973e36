"""The data of the tasks. They come with Python or scikit-learn, or are generated."""

from __future__ import annotations

import sysconfig
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

type Array = Any
_ALPHABET = b"\n abcdefghijklmnopqrstuvwxyz0_.,:()[]=\"'#*-/;>{"
# The last symbol stands for all other characters.
SYMBOLS = len(_ALPHABET) + 1
USERS, ITEMS = 300, 200


@cache
def _symbols(kind: str) -> Array:
    """Python "code", C "headers", or English "prose", which may be "backwards"."""
    if kind == "backwards":
        return _symbols("prose")[::-1]
    if kind == "prose":
        from pydoc_data.topics import topics

        text = " ".join(" ".join(dict.fromkeys("\n".join(topics.values()).splitlines())).split())
    else:
        folder, pattern = ("stdlib", "*.py") if kind == "code" else ("include", "**/*.h")
        paths = sorted(Path(sysconfig.get_path(folder)).glob(pattern))
        text = "".join(it.read_text("utf-8", "ignore")[:20_000] for it in paths)
    codes = np.full(256, SYMBOLS - 1, np.int32)
    codes[list(_ALPHABET)] = np.arange(SYMBOLS - 1)
    codes[list(b"123456789")] = codes[ord("0")]
    return codes[np.frombuffer(text.replace("    ", " ").lower().encode(), np.uint8)]


def text(kind: str, length: int, held_out: int, *, thinned: int = 1) -> tuple[Array, Array]:
    """Windows of symbols to learn from, and so many from every tenth page, which is held out."""
    symbols = _symbols(kind)
    pages = symbols[: symbols.size // 1024 * 1024].reshape(-1, 1024)
    is_held = np.arange(len(pages)) % 10 == 0
    learn, test = (
        np.lib.stride_tricks.sliding_window_view(it.ravel(), length)
        for it in (pages[~is_held][::thinned], pages[is_held])
    )
    return learn, test[np.random.default_rng(0).integers(len(test), size=held_out)]


@cache
def digits(*, mirrored: bool = False) -> tuple[Array, Array]:
    """Rows of 64 pixels and a label: shifted, noisy copies of 1,400 digits, and of 397 others."""
    from sklearn.datasets import load_digits

    pixels, labels = load_digits(return_X_y=True)
    images = pixels.reshape(-1, 8, 8)[:, :, :: -1 if mirrored else 1] / 16
    padded = np.pad(images, ((0, 0), (1, 1), (1, 1)))
    shifted = np.lib.stride_tricks.sliding_window_view(padded, (8, 8), (1, 2))
    random = np.random.default_rng(0)
    order = random.permutation(len(labels))

    def copies(originals: Array, count: int) -> Array:
        chosen = random.choice(originals, count)
        down, right = random.integers(3, size=(2, count))
        x = shifted[chosen, down, right].reshape(count, 64)
        x = 2 * x - 0.6 + 0.4 * random.standard_normal(x.shape)
        return np.column_stack([x, labels[chosen]]).astype(np.float32)

    return copies(order[:1400], 100_000), copies(order[1400:], 8192)


def _split(rows: Array) -> tuple[Array, Array]:
    return rows[8192:].astype(np.float32), rows[:8192].astype(np.float32)


def teacher() -> tuple[Array, Array]:
    """Rows of 16 inputs and 8 noisy outputs of a random tanh network."""
    random = np.random.default_rng(0)
    x = random.standard_normal((200_000, 16))
    y: Array = x
    for _ in range(2):
        y = np.tanh(y @ random.normal(0, 0.28, (16, 16)))
    y = y @ random.standard_normal((16, 8))
    return _split(np.hstack([x, y / y.std() + random.normal(0, 0.1, y.shape)]))


def ratings() -> tuple[Array, Array]:
    """Rows of a user, an item and a noisy rating of rank 6. A few items get most ratings."""
    random = np.random.default_rng(0)
    tastes, traits = (random.standard_normal((count, 6)) for count in (USERS, ITEMS))
    popularity = 1 / np.arange(3, ITEMS + 3)
    users = random.integers(USERS, size=200_000)
    items = random.choice(ITEMS, users.size, p=popularity / popularity.sum())
    stars = (tastes[users] * traits[items]).mean(1) * 2 + random.normal(0, 0.3, users.size)
    return _split(np.column_stack([users, items, stars]))


def noisy_spiral() -> tuple[Array, Array]:
    """Rows of a point on a spiral with noise added, the noise's level, and the noise."""
    random = np.random.default_rng(0)
    angle, level = random.uniform(1, 10, 300_000), random.uniform(0.02, 0.5, (300_000, 1))
    points = np.column_stack([np.cos(angle), np.sin(angle)]) * angle[:, None] / 5
    noise = random.standard_normal(points.shape)
    return _split(np.hstack([points + level * noise, level, noise]))


def gaussian() -> tuple[Array, Array]:
    """Rows of a point near (2, 2), and two random numbers for a generator."""
    rows = np.random.default_rng(0).standard_normal((200_000, 4))
    return _split(rows * [0.5, 0.5, 1, 1] + [2, 2, 0, 0])
