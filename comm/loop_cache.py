"""Keeps compiled loops on disk, so that only the first job on a machine compiles them.

numba's own cache does not serve here. It writes next to the source, never finds a closure over
other compiled functions again, and lets two processes give one file to different loops. This one
has a file for each loop and signature, named by all that the machine code depends on.

The files are pickles with machine code. So they are only read if no other user can write them, and
their checksum fits. Whatever goes wrong, the loop is compiled again.
"""

from __future__ import annotations

import os
import pickle
import sys
import tempfile
from collections.abc import Callable, Iterator
from hashlib import sha256
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np

from .log import log

FOLDER = "LOCALSGD_CACHE"
_PLAIN = (type(None), bool, int, float, str, bytes, np.generic, np.dtype)
# numba freezes the attributes of modules, and only those of these cannot change.
_MODULES = ("numpy", "math")
_CHECKSUM_BYTES = sha256().digest_size
_WRITABLE_BY_OTHERS = 0o022


class UnknownValueError(Exception):
    """A function uses a value that another process could not recognize."""


def digest_of(function: Callable[..., object], options: object) -> str:
    """Stands for a function's code, and for all values and functions that it uses.

    Raises:
        UnknownValueError: if the function must not be cached.
    """
    return sha256(repr([_described(function, ()), options]).encode()).hexdigest()


def renamed(function: Any, digest: str) -> Any:
    """A copy whose name has the digest.

    numba tells the closures of one definition apart by a counter of the process. Without the
    digest, the code of two files could have one symbol, and one would run in place of the other.
    """
    parts = function.__globals__, function.__name__, function.__defaults__, function.__closure__
    copy = FunctionType(function.__code__, *parts)
    copy.__qualname__ = f"{function.__qualname__}_{digest[:16]}"
    return copy


def _described(value: Any, callers: tuple[object, ...]) -> object:
    if isinstance(value, _PLAIN):
        return repr(value), type(value).__name__
    if isinstance(value, tuple):
        return [getattr(value, "_fields", None), *(_described(part, callers) for part in value)]
    if isinstance(value, np.ndarray):
        return value.dtype.str, value.shape, sha256(value.tobytes()).hexdigest()
    if isinstance(value, ModuleType) and value.__name__ in _MODULES:
        return value.__name__
    if isinstance(value, CodeType):
        return value.co_code, value.co_names, _described(value.co_consts, callers)
    if hasattr(value, "py_func"):
        return _described(value.py_func, callers), repr(value.targetoptions)
    if isinstance(value, FunctionType) and value not in callers:
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        used = [value.__globals__.get(name) for name in _names_in(value.__code__)]
        return _described((value.__code__, value.__defaults__, *cells, *used), (*callers, value))
    raise UnknownValueError(repr(value))


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


class LoopCache:
    """The files of one function, with the methods that numba calls on its own cache."""

    cache_path = None

    def __init__(self, digest: str) -> None:
        self._digest = digest

    def load_overload(self, signature: object, context: Any) -> Any:
        """The compiled function for these types; None if it must be compiled."""
        try:
            if (path := self._path_of(signature, context.codegen())) is None:
                return None
            with path.open("rb") as file:
                _require_private(os.fstat(file.fileno()), path)
                checksum = file.read(_CHECKSUM_BYTES)
                content = file.read()
            if checksum != _checksum(path, content):
                raise ValueError(f"{path} is damaged")
            from numba.core.compiler import CompileResult
            from numba.core.runtime.nrt import rtsys

            # Machine code needs only the runtime. Preparing the compiler would take half a second.
            rtsys.initialize(context)
            return CompileResult._rebuild(context, *pickle.loads(content))  # type: ignore[no-untyped-call]
        except FileNotFoundError:
            return None
        # Another version of numba may also lack these private methods.
        except Exception as error:
            log.debug(f"a loop is compiled again: {error}")
            return None

    def save_overload(self, signature: object, result: Any) -> None:
        """Writes a compiled function, unless its code has addresses of this process."""
        try:
            path = self._path_of(signature, result.codegen)
            if path is None or result.library.has_dynamic_globals:
                return
            from numba.core.serialize import dumps

            content = dumps(result._reduce())  # type: ignore[no-untyped-call]
            with tempfile.TemporaryDirectory(dir=path.parent) as scratch:
                draft = Path(scratch, path.name)
                draft.touch(0o600)
                draft.write_bytes(_checksum(path, content) + content)
                draft.replace(path)
        except Exception as error:
            log.debug(f"a compiled loop is not kept: {error}")

    def _path_of(self, signature: object, codegen: Any) -> Path | None:
        if (folder := _folder()) is None:
            return None
        versions = [sys.modules[name].__version__ for name in ("numba", "llvmlite", "numpy")]
        settings = sorted(item for item in os.environ.items() if item[0].startswith("NUMBA_"))
        # The magic tuple has the processor and its features.
        key = [self._digest, signature, sys.version, versions, settings, codegen.magic_tuple()]
        return folder / f"{sha256(repr(key).encode()).hexdigest()[:40]}.loop"


def has_files() -> bool:
    """Whether any loop is on disk. Finding a certain one needs numba, whose import is slow."""
    try:
        folder = _folder()
        return folder is not None and any(folder.glob("*.loop"))
    # A user without a home folder gets a RuntimeError.
    except (OSError, RuntimeError):
        return False


def _folder() -> Path | None:
    """None if the user has turned the cache off."""
    if (given := os.environ.get(FOLDER)) == "0":
        return None
    usual = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "localsgd")
    folder = Path(given) if given else usual
    folder.mkdir(0o700, parents=True, exist_ok=True)
    _require_private(folder.stat(), folder)
    return folder


def _require_private(status: os.stat_result, path: Path) -> None:
    if status.st_uid != os.geteuid() or status.st_mode & _WRITABLE_BY_OTHERS:
        raise PermissionError(f"other users can write {path}")


def _checksum(path: Path, content: bytes) -> bytes:
    return sha256(path.name.encode() + content).digest()
