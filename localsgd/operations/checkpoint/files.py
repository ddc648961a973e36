"""The files of a checkpoint: one of each rank, and a manifest that lists them with their digests.

The file of a rank has its arrays as safetensors, and everything else in the header. Lengths and
digests are checked before anything is used, so that a damaged file is detected and cannot make the
reader allocate too much memory.
"""

from __future__ import annotations

import errno
import io
import json
import os
import weakref
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from hashlib import sha256
from importlib.metadata import version
from pathlib import Path
from typing import Any

import numpy as np
from safetensors import SafetensorError, safe_open
from safetensors.numpy import load, save, save_file

from localsgd.checks import MOST_LEVELS
from localsgd.comm.communicator import Json
from localsgd.operations.checkpoint.lineage import UNKNOWN, History, Lineage
from localsgd.store.tree import Arrays, Broken, restored

MANIFEST = "manifest.json"
_FORMAT = 1
# At 100 bytes per rank, enough for any number of ranks.
_LONGEST_BYTES = 1 << 26
_LONGEST_HEADER_BYTES = 100_000_000
_STATE = "state"
_PIECE_BYTES = 1 << 20
_DESCRIPTORS = Path("/proc/self/fd")
# A process may usually have 1,024 open files.
_MOST_OPEN = 256


@dataclass(frozen=True)
class RankFile:
    """The length of a file and its SHA-256 in hexadecimal."""

    nbytes: int
    digest: str


def name_of(rank: int) -> str:
    """The name of a rank's file."""
    return f"rank-{rank:05d}.safetensors"


def parameters_key(name: str) -> str:
    """Where a file has those parameters of a training that no other part has."""
    return f"{name}:parameters"


def notes_key(name: str) -> str:
    """Where a file lists which arrays of a part are tied, and which are averaged."""
    return f"{name}:notes"


def write(path: Path, value: Any, arrays: Arrays) -> RankFile:
    """Writes a ``flattened`` state; returns when it is on the disk."""
    path.touch()
    mode = path.stat().st_mode
    try:
        save_file(arrays, path, metadata={_STATE: json.dumps(value, allow_nan=False)})
    except SafetensorError as error:
        # If the file could not be written, this raises the system's error.
        path.write_bytes(b"")
        advice = ": long lists must be arrays" if "header too large" in str(error) else ""
        raise OSError(f"{path}: {error}{advice}") from None
    if path.stat().st_mode != mode:
        # safetensors 0.8 ignores the umask, so that colleagues could not read the file.
        with suppress(OSError):
            path.chmod(mode)
    with path.open("rb") as file:
        # safetensors before 0.7 writes such a header, and then cannot read it.
        if int.from_bytes(os.pread(file.fileno(), 8, 0), "little") > _LONGEST_HEADER_BYTES:
            raise OSError(f"{path}: header too large: long lists must be arrays")
        os.fsync(file.fileno())
        return RankFile(os.fstat(file.fileno()).st_size, _digest(file))


class OpenFiles:
    """Keeps files open, so that they can be read again after a job that saves has removed them."""

    def __init__(self) -> None:
        self._sources: dict[Path, Path] = {}

    def source_of(self, path: Path) -> Path:
        """A path with the content that the file had at the first call."""
        if path not in self._sources and len(self._sources) < _MOST_OPEN and _DESCRIPTORS.is_dir():
            descriptor = os.open(path, os.O_RDONLY)
            weakref.finalize(self, os.close, descriptor)
            self._sources[path] = _DESCRIPTORS / str(descriptor)
        return self._sources.get(path, path)


def check_file(path: Path, expected: RankFile, source: Path | None = None) -> None:
    """Raises Broken if a file has another length or digest; ``source`` is another path to it."""
    with (source or path).open("rb") as file:
        _check(file, os.fstat(file.fileno()).st_size, path, expected)


def _check(file: Any, nbytes: int, path: Path, expected: RankFile) -> None:
    if nbytes != expected.nbytes:
        raise Broken(f"{path} is damaged: it must have {expected.nbytes} bytes, got {nbytes}")
    if (found := _digest(file)) != expected.digest:
        raise Broken(
            f"{path} is damaged: its digest must be {expected.digest[:16]}…, got {found[:16]}…"
        )


def read(
    path: Path, expected: RankFile, parts: Collection[str], source: Path | None = None
) -> dict[str, Any]:
    """Reads the states of some parts from a file, by name; ``source`` is another path to it."""
    check_file(path, expected, source)
    paths = tuple(f"state/{part}" for part in parts)
    with _parsing(path):
        with safe_open(source or path, "np") as saved:
            values = json.loads((saved.metadata() or {})[_STATE])
            names = [name for name in saved.keys() if name.startswith(paths)]  # noqa: SIM118
            arrays = {name: saved.get_tensor(name) for name in names}
        return _states(values, arrays, parts)


def read_bytes(
    data: bytes, path: Path, expected: RankFile, parts: Collection[str]
) -> dict[str, Any]:
    """As ``read``, for the content of a file that is on another host."""
    _check(io.BytesIO(data), len(data), path, expected)
    with _parsing(path):
        values, arrays = unpacked(data)
        return _states(values, arrays, parts)


def _states(values: Mapping[str, Any], arrays: Arrays, parts: Collection[str]) -> dict[str, Any]:
    """The states of these parts, and what the file has beside them."""
    extras = [key(part) for part in parts for key in (parameters_key, notes_key)]
    names = [*parts, *(name for name in extras if name in values)]
    return dict(zip(names, restored([values[name] for name in names], arrays), strict=True))


def packed(value: Any, arrays: Arrays) -> bytes:
    """The content of a file with a ``flattened`` state."""
    return save(arrays, metadata={_STATE: json.dumps(value, allow_nan=False)})


def unpacked(data: bytes) -> tuple[Any, Arrays]:
    """The ``flattened`` state in the content of a file."""
    header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
    return json.loads(header["__metadata__"][_STATE]), load(data)


@contextmanager
def _parsing(path: Path) -> Iterator[None]:
    try:
        yield
    except (SafetensorError, KeyError, TypeError, ValueError, RecursionError) as error:
        raise Broken(f"{path} does not have the state of a rank: {error!r}") from None


def sync_folder(path: Path) -> None:
    """Waits until the names in a folder are on the disk."""
    folder = os.open(path, os.O_RDONLY)
    try:
        os.fsync(folder)
    except OSError as error:
        # Some file systems, such as several in user space, do not support this for folders.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS):
            raise
    finally:
        os.close(folder)


def _digest(file: Any) -> str:
    digest = sha256()
    while piece := file.read(_PIECE_BYTES):
        digest.update(piece)
    return digest.hexdigest()


class LaterFormat(Broken):
    """A checkpoint that only a later release can read."""


@dataclass(frozen=True)
class Manifest:
    """The description of a checkpoint.

    Attributes:
        step: the number of local steps after which it was saved.
        hosts: the topology of the ranks that saved it, as a string.
        parts: the names of the saved parts.
        configuration: the settings that the user stores with it.
        files: the files of all ranks, in rank order.
        workers: the ranks of each worker, in the order of their parts, as ``0,1/2,3``; empty if
            every rank is a worker.
        steps: the step of each worker, if they differ; ``step`` is then the largest.
        disks: for each rank, the lowest rank that wrote to the same disk; empty if all did.
        history, superseded: as in ``Lineage``; empty if an earlier release saved it.
    """

    step: int
    hosts: str
    parts: tuple[str, ...]
    configuration: Json
    files: tuple[RankFile, ...]
    workers: str = ""
    steps: tuple[int, ...] = ()
    disks: tuple[int, ...] = ()
    history: History = field(default_factory=dict)
    superseded: History = field(default_factory=dict)

    @property
    def lineage(self) -> Lineage:
        name = UNKNOWN + digest_of([self.step, *(file.digest for file in self.files)])[:12]
        return Lineage(self.history or {name: self.step}, self.superseded)

    def text(self) -> str:
        """The manifest as JSON."""
        content = {
            "format": _FORMAT,
            "step": self.step,
            "hosts": self.hosts,
            "parts": list(self.parts),
            "configuration": self.configuration,
            "files": [{"bytes": file.nbytes, "sha256": file.digest} for file in self.files],
            "release": _release(),
            **({"workers": self.workers} if self.workers else {}),
            **({"steps": list(self.steps)} if self.steps else {}),
            **({"disks": list(self.disks)} if self.disks else {}),
            "history": [*self.history.items()],
            "superseded": [*self.superseded.items()],
        }
        return json.dumps({**content, "sha256": digest_of(content)}, indent=1)

    @classmethod
    def read(cls, folder: Path) -> Manifest:
        """Reads the manifest from a checkpoint's folder.

        Raises:
            LaterFormat: if a later release has written it.
            Broken: if it is damaged.
            OSError: if it cannot be read.
        """
        path = folder / MANIFEST
        with path.open("rb") as file:
            nbytes = os.fstat(file.fileno()).st_size
            if nbytes > _LONGEST_BYTES:
                raise Broken(f"{path} must have at most {_LONGEST_BYTES} bytes, got {nbytes}")
            # Limited, since reading allocates memory for the whole file.
            return cls.parse(file.read(nbytes), path)

    @classmethod
    def parse(cls, data: bytes, path: Path) -> Manifest:
        """As ``read``, for the content of the file ``path``."""
        try:
            content = json.loads(data)
            claimed = content.pop("sha256")
            if claimed != digest_of(content) and claimed != digest_of(_with_numbers(content)):
                raise Broken(f"{path} has changed since it was written: its digest differs")
            if content["format"] != _FORMAT:
                raise LaterFormat(
                    f"{path} must be of format {_FORMAT}, which localsgd {_release()} reads, got "
                    f"{content['format']!r}: install localsgd {content.get('release')} or later"
                )
            return cls(
                content["step"],
                content["hosts"],
                tuple(content["parts"]),
                content["configuration"],
                tuple(RankFile(file["bytes"], file["sha256"]) for file in content["files"]),
                content.get("workers", ""),
                tuple(content.get("steps", ())),
                tuple(content.get("disks", ())),
                dict(content.get("history", ())),
                dict(content.get("superseded", ())),
            )
        except Broken:
            raise
        except (KeyError, TypeError, ValueError, AttributeError, RecursionError) as error:
            raise Broken(f"{path} is not a manifest: {error!r}") from None


def digest_of(content: object) -> str:
    """The digest of a manifest without its own entry for it."""
    return sha256(in_words(content).encode()).hexdigest()


def _with_numbers(value: Any) -> Any:
    """The value with numeric keys as numbers.

    Release 0.1.0 computed the digest of a configuration with such keys, so 4 came before 16.
    """
    if isinstance(value, list):
        return [_with_numbers(entry) for entry in value]
    if not isinstance(value, dict):
        return value
    entries = {key: _with_numbers(entry) for key, entry in value.items()}
    try:
        return {json.loads(key) + 0: entry for key, entry in entries.items()}
    except (TypeError, ValueError):
        return entries


@cache
def _release() -> str:
    try:
        return version("localsgd")
    except ImportError:
        # Not installed, or the environment was removed during training.
        return "of unknown release"


def as_json(value: Any, place: str = "configuration", depth: int = 0) -> Json:
    """A copy that JSON can store and restore unchanged.

    Tuples become lists; paths and numeric keys become strings; numpy numbers become Python numbers.
    """
    if depth > MOST_LEVELS:
        raise ValueError(f"configuration must have at most {MOST_LEVELS} levels, got more")
    if isinstance(value, np.generic | np.ndarray):
        value = value.tolist()
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    if value is None or isinstance(value, bool | int | float | str):
        # Subclasses, such as string enumerations, are converted like in JSON.
        return json.loads(json.dumps(value))
    if isinstance(value, Mapping):
        made: dict[str, Json] = {}
        for key, entry in value.items():
            name = _key(key, place)
            if name in made:
                raise ValueError(f"keys must differ as strings, got {name!r} twice in {place}")
            made[name] = as_json(entry, f"{place}[{key!r}]", depth + 1)
        return made
    if isinstance(value, Sequence) and not isinstance(value, bytes | bytearray):
        return [as_json(entry, f"{place}[{index}]", depth + 1) for index, entry in enumerate(value)]
    raise TypeError(
        "configuration must consist of numbers, strings, None, paths, lists and dicts, got "
        f"{type(value).__name__} at {place}"
    )


def _key(key: Any, place: str) -> str:
    if isinstance(key, np.generic):
        key = key.item()
    if key is not None and not isinstance(key, bool | int | float | str):
        raise TypeError(f"keys must be strings or numbers, got {key!r} in {place}")
    (name,) = json.loads(json.dumps({key: None}))
    return str(name)


def in_words(value: Json) -> str:
    """A string that is equal for equal settings, whatever the order of keys."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"))
