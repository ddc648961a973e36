"""Appends lines of JSON to a file, so that a killed job leaves complete lines."""

from __future__ import annotations

import json
import os
import time
import warnings
import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from localsgd.checks import as_plain, caller_level

_KEPT_S = 0.5


class Recorder:
    """Appends JSON lines to a file.

    Lines are collected for up to half a second before they are written together. The rest is
    written when the program ends. If the disk is full, recording ends with a warning. Use it from
    one thread only.
    """

    def __init__(self, path: Path, first: Mapping[str, Any]) -> None:
        """Writes the first line; raises OSError if that fails."""
        path.parent.mkdir(parents=True, exist_ok=True)
        flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
        self._lines: list[str] = []
        self._written_at = time.monotonic()
        self._path, self._file = path.resolve(), os.open(path, flags, 0o644)
        self._end = weakref.finalize(self, _end, self._file, self._lines, os.getpid())
        before = _OPEN.get(self._path)
        if before is not None:
            before.flush()
            before._stop("a later training of this program writes to it")
        _OPEN[self._path] = self
        try:
            _cut_incomplete_line(self._file)
            self.write(first)
            _write(self._file, self._lines)
        except OSError:
            self._end()
            raise

    def write(self, entry: Mapping[str, Any]) -> None:
        """Adds a line. NaN and infinity become null, since JSON has no such numbers."""
        try:
            line = _encode(entry)
        except (TypeError, ValueError):
            # Also for keys that are numbers of numpy.
            with_constants = json.dumps(as_plain(entry), default=plain)
            line = _encode(json.loads(with_constants, parse_constant=lambda _: None))
        self._lines.append(line)
        if time.monotonic() - self._written_at > _KEPT_S:
            self.flush()

    def flush(self) -> None:
        """Writes the collected lines."""
        self._written_at = time.monotonic()
        if self._end.alive:
            try:
                _write(self._file, self._lines)
            except OSError as error:
                self._stop(str(error))
        self._lines.clear()

    def close(self) -> None:
        self.flush()
        self._end()

    def _stop(self, reason: str) -> None:
        if self._end.detach():
            os.close(self._file)
            warn_unrecorded(self._path, reason)


def warn_unrecorded(path: Path, reason: object) -> None:
    warnings.warn(
        f"training continues without telemetry in {path}: {reason}", stacklevel=caller_level()
    )


# The recorders of this process.
_OPEN = weakref.WeakValueDictionary[Path, Recorder]()


def plain(value: Any) -> Any:
    """Converts numbers and arrays of numpy or torch to those of Python, and containers too."""
    if isinstance(value, Mapping | Sequence) and not isinstance(value, bytes | bytearray):
        return as_plain(value)
    if hasattr(value, "tolist"):
        found = value.tolist()
        # A loss may have shape (1,).
        while isinstance(found, list) and len(found) == 1:
            found = found[0]
        return found
    try:
        return float(value)
    except TypeError:
        raise TypeError(
            f"logged values must be numbers, text, arrays, lists or dicts, got {value!r}"
        ) from None


# ``json.dumps`` with options would create an encoder in each call.
_encode = json.JSONEncoder(allow_nan=False, default=plain).encode


def _write(file: int, lines: list[str]) -> None:
    rest = "".join(f"{line}\n" for line in lines).encode()
    lines.clear()
    while rest:
        rest = rest[os.write(file, rest) :]


def _cut_incomplete_line(file: int) -> None:
    """Removes the end of the file if a job was killed while it wrote a line."""
    size = length = os.fstat(file).st_size
    while length and os.pread(file, 1, length - 1) != b"\n":
        length -= 1
    if length < size:
        os.ftruncate(file, length)


def _end(file: int, lines: list[str], process: int) -> None:
    if os.getpid() == process:  # A forked process has the same lines.
        with suppress(OSError):
            _write(file, lines)
        os.close(file)
