"""The files of a checkpoint: one of each rank, and a manifest that lists their digests."""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from hashlib import sha256
from importlib.metadata import version
from pathlib import Path
from typing import Any

import numpy as np

from localsgd.checks import MOST_LEVELS
from localsgd.comm.communicator import Json
from localsgd.operations.checkpoint.lineage import UNKNOWN, History, Lineage
from localsgd.operations.checkpoint.rank_files import RankFile
from localsgd.store.tree import Broken

MANIFEST = "manifest.json"
_FORMAT = 2
# The digest of the ranks' files in each format.
_ALGORITHMS = {1: "sha256", 2: "xxh3_128"}
# At 100 bytes per rank, enough for any number of ranks.
_LONGEST_BYTES = 1 << 26


def name_of(rank: int) -> str:
    """The name of a rank's file."""
    return f"rank-{rank:05d}.safetensors"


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
        format: 1 up to release 0.11.0, whose files do not record how their models are merged.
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
    format: int = _FORMAT

    @property
    def lineage(self) -> Lineage:
        name = UNKNOWN + digest_of([self.step, *(file.digest for file in self.files)])[:12]
        return Lineage(self.history or {name: self.step}, self.superseded)

    def text(self) -> str:
        """The manifest as JSON."""
        content = {
            "format": self.format,
            "step": self.step,
            "hosts": self.hosts,
            "parts": list(self.parts),
            "configuration": self.configuration,
            "files": [{"bytes": file.nbytes, file.algorithm: file.digest} for file in self.files],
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
            if content["format"] not in _ALGORITHMS:
                raise LaterFormat(
                    f"{path} must be of format {_FORMAT}, which localsgd {_release()} reads, got "
                    f"{content['format']!r}: install localsgd {content.get('release')} or later"
                )
            algorithm = _ALGORITHMS[content["format"]]
            return cls(
                content["step"],
                content["hosts"],
                tuple(content["parts"]),
                content["configuration"],
                tuple(
                    RankFile(file["bytes"], file[algorithm], algorithm) for file in content["files"]
                ),
                content.get("workers", ""),
                tuple(content.get("steps", ())),
                tuple(content.get("disks", ())),
                dict(content.get("history", ())),
                dict(content.get("superseded", ())),
                content["format"],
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
