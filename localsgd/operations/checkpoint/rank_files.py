"""The file of a rank, which has its arrays as safetensors, and everything else in the header.

Its length and digest are checked before anything is used, and a damaged file cannot make the reader
allocate more memory than its length.
"""

from __future__ import annotations

import hashlib
import io
import json
import mmap
import os
from collections.abc import Buffer, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load, save
from xxhash import xxh3_128

from localsgd.operations.checkpoint.tensor_files import content_of, pieces_of, read_header
from localsgd.store.tree import Arrays, Broken, restored

# A digest only guards against damage. Checkpoints of format 1 have SHA-256, which is slower.
DIGESTS: Mapping[str, Callable[[], Any]] = {"xxh3_128": xxh3_128, "sha256": hashlib.sha256}
_STATE = "state"
_SKIPPED_BYTES = 1 << 18


@dataclass(frozen=True)
class RankFile:
    """The length of a file, its digest in hexadecimal, and the name of that among ``DIGESTS``."""

    nbytes: int
    digest: str
    algorithm: str = "xxh3_128"


def parameters_key(name: str) -> str:
    """Where a file has those parameters of a training that no other part has."""
    return f"{name}:parameters"


def notes_key(name: str) -> str:
    """Where a file has what ``Checkpoints`` itself records about a part."""
    return f"{name}:notes"


def write(path: Path, value: Any, arrays: Arrays) -> RankFile:
    """Writes a ``flattened`` state; returns when it is on the disk."""
    digest = xxh3_128()
    with path.open("wb") as file:
        for piece in content_of(arrays, {_STATE: json.dumps(value, allow_nan=False)}):
            digest.update(piece)
            file.write(piece)
        file.flush()
        os.fsync(file.fileno())
        return RankFile(file.tell(), digest.hexdigest())


class _Reader:
    """Reads a file from its start, and takes the digest on the way."""

    def __init__(self, file: io.BufferedIOBase, path: Path, expected: RankFile) -> None:
        nbytes = file.seek(0, os.SEEK_END)
        if nbytes != expected.nbytes:
            raise Broken(f"{path} is damaged: it must have {expected.nbytes} bytes, got {nbytes}")
        file.seek(0)
        self._file = file
        self._path = path
        self._expected = expected
        self._digest = DIGESTS[expected.algorithm]()

    def read(self, count: int) -> bytes:
        data = self._file.read(count)
        self._digest.update(data)
        return data

    def read_into(self, piece: Buffer) -> None:
        self._file.readinto(piece)
        self._digest.update(piece)

    def skip(self, count: int) -> None:
        for start in range(0, count, _SKIPPED_BYTES):
            self.read(min(_SKIPPED_BYTES, count - start))

    def finish(self) -> None:
        """Reads the rest, and raises Broken if the file has another digest."""
        self.skip(self._expected.nbytes - self._file.tell())
        expected = self._expected.digest
        if (found := self._digest.hexdigest()) != expected:
            raise Broken(
                f"{self._path} is damaged: its digest must be {expected[:16]}…, got {found[:16]}…"
            )


def check_file(path: Path, expected: RankFile) -> None:
    """Raises Broken if a file has another length or digest."""
    with path.open("rb") as file:
        _Reader(file, path, expected).finish()


def read(
    path: Path, expected: RankFile, parts: Collection[str], data: bytes | None = None
) -> dict[str, Any]:
    """The states of some parts, by name; ``data`` is the content of a file on another host."""
    wanted = tuple(f"state/{part}" for part in parts)
    arrays = {}
    with path.open("rb") if data is None else io.BytesIO(data) as file:
        reader = _Reader(file, path, expected)
        try:
            with _parsing(path):
                metadata, slots = read_header(reader.read, expected.nbytes)
                for slot in slots:
                    if not slot.name.startswith(wanted):
                        reader.skip(slot.nbytes)
                        continue
                    arrays[slot.name] = np.empty(slot.shape, slot.dtype)
                    for piece in pieces_of(arrays[slot.name]):
                        reader.read_into(piece)
        finally:
            # Damage explains any other error.
            reader.finish()
    with _parsing(path):
        return _states(metadata, arrays, parts)


class MappedFile:
    """A checked file whose arrays need no memory until they are used.

    They stay valid if a job that saves removes the file meanwhile.

    Attributes:
        states: as from ``read``.
    """

    def __init__(self, path: Path, expected: RankFile, parts: Collection[str]) -> None:
        with path.open("rb") as file:
            _Reader(file, path, expected).finish()
            self._memory = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY, trackfd=False)
        with _parsing(path):
            metadata, slots = read_header(self._memory.read, expected.nbytes)
            arrays: Arrays = {
                slot.name: np.ndarray(slot.shape, slot.dtype, self._memory, slot.start)
                for slot in slots
            }
            self.states = _states(metadata, arrays, parts)

    def release(self) -> None:
        """Frees the memory of the arrays that were used, which must not have been changed."""
        self._memory.madvise(mmap.MADV_DONTNEED)


def _states(metadata: Mapping[str, str], arrays: Arrays, parts: Collection[str]) -> dict[str, Any]:
    """The states of these parts, and what the file has beside them."""
    values = json.loads(metadata[_STATE])
    extras = [key(part) for part in parts for key in (parameters_key, notes_key)]
    names = [*parts, *(name for name in extras if name in values)]
    return dict(zip(names, restored([values[name] for name in names], arrays), strict=True))


def packed(value: Any, arrays: Arrays) -> bytes:
    """The content of a file with a ``flattened`` state."""
    return save(arrays, metadata={_STATE: json.dumps(value, allow_nan=False)})


def unpacked(data: bytes) -> tuple[Any, Arrays]:
    """The ``flattened`` state in the content of a file."""
    metadata, _ = read_header(io.BytesIO(data).read, len(data))
    return json.loads(metadata[_STATE]), load(data)


@contextmanager
def _parsing(path: Path) -> Iterator[None]:
    try:
        yield
    except (AttributeError, KeyError, TypeError, ValueError, RecursionError) as error:
        raise Broken(f"{path} does not have the state of a rank: {error!r}") from None
