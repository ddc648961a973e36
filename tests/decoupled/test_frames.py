"""Messages between hosts: what was sent is received, and nothing else is taken for one."""

from __future__ import annotations

import asyncio
import io
import json
import struct
import sys
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from random import Random
from typing import Any

import numpy as np
import pytest

from decoupled.test_mirror import shared_of
from localsgd.averagers.decoupled.frames import FrameError, encode, receive
from localsgd.averagers.decoupled.mirror import Mirror
from localsgd.averagers.decoupled.roster import HAD, Roster


async def read(
    data: bytes, nbytes_of: Callable[[Mapping[str, Any]], int]
) -> tuple[dict[str, Any], bytearray]:
    reader = asyncio.StreamReader()
    reader.feed_data(data)
    reader.feed_eof()
    return await receive(reader, nbytes_of)


def received(data: bytes, nbytes: int) -> tuple[dict[str, Any], bytearray]:
    return asyncio.run(read(data, lambda head: nbytes + 0 * head["fragment"]))


def test_a_message_is_what_was_sent() -> None:
    arrays: list[Any] = [np.arange(5.0), np.arange(3, dtype=np.float32)]
    head, body = received(encode({"kind": "copy", "fragment": 1}, arrays), 52)
    assert head == {"kind": "copy", "fragment": 1}
    assert bytes(body) == arrays[0].tobytes() + arrays[1].tobytes()


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b"GET / HTTP/1.1\r\nHost: somewhere\r\n\r\n", "must begin with"),
        (struct.pack("<4sIQ", b"lsgd", 1 << 30, 0), "must begin with"),
        (struct.pack("<4sIQ", b"lsgd", 2, 0) + b"[]", "must have -1 bytes, got 0"),
        (struct.pack("<4sIQ", b"lsgd", 3, 0) + b'{"k', "a valid header"),
        (struct.pack("<4sIQ", b"lsgd", 200_000, 0) + b"[" * 200_000, "a valid header"),
        (encode({"kind": "copy"}), "a valid header, got KeyError"),
        (encode({"kind": "copy", "fragment": 0}, [np.zeros(1)]), "must have 16 bytes, got 8"),
    ],
)
def test_what_does_not_fit_is_refused_before_anything_is_made_for_it(
    data: bytes, words: str
) -> None:
    with pytest.raises(FrameError, match=words):
        received(data, 16)


def test_a_length_is_compared_before_memory_is_taken() -> None:
    """A body of 2^60 bytes is said to come; 16 would be right."""
    head = json.dumps({"kind": "copy", "fragment": 0}).encode()
    with pytest.raises(FrameError, match="must have 16 bytes, got 1152921504606846976"):
        received(struct.pack("<4sIQ", b"lsgd", len(head), 1 << 60) + head, 16)


def test_random_messages_are_taken_or_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Parts of valid messages are replaced by other values: nothing but FrameError comes of it."""
    monkeypatch.setattr(sys, "stderr", io.StringIO())
    random, taken = Random(7), Counter[str]()
    values: list[Any] = [None, -1, 0, 1, 7, 1.5, 1 << 70, "\ud800", [], [0], [[0, 1, 1, 1]], {}]
    bodies = {"page": 8 * (HAD + 1), "copy": 12, "merge": 8 * shared_of().words_of_merge + 12}
    heads: dict[str, dict[str, Any]] = {
        "page": {"said": 1, "seen": 0, "lost": [], "has": [[0, 1, 1, 1]], "crew": []},
        "copy": {"fragment": 0, "words": [0, 1, 1, 1, 1, 0]},
        "merge": {"fragment": 0, "whole": True},
    }

    async def take_all(count: int) -> None:
        for _ in range(count):
            shared = shared_of()
            mirror = Mirror(shared, Roster(0, [[0], [1]], shared.pages, 60.0), [1])
            kind = random.choice([*heads])
            head = {"kind": kind, **heads[kind]}
            for name in random.sample([*head], random.randrange(3)):
                head[name] = random.choice(values)
            message = bytearray(encode(head, [np.zeros(bodies[kind], np.uint8)]))
            if random.random() < 0.2:
                message[random.randrange(len(message))] = random.randrange(256)
            with suppress(FrameError, asyncio.IncompleteReadError):
                mirror.take(1, *await read(bytes(message), mirror.nbytes_of))
                taken[kind] += 1

    asyncio.run(take_all(500))
    assert all(30 < taken[kind] < 140 for kind in heads), taken
