"""Stores: a folder or a bucket with objects that are created once and never changed."""

from __future__ import annotations

import os
import re
import secrets
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, Protocol, runtime_checkable
from urllib.parse import unquote

from localsgd.checks.folder_lock import folder_at

type Where = str | os.PathLike[str] | Store
_CONNECTION = (
    *("allow_http", "timeout", "connect_timeout", "read_timeout", "user_agent"),
    *("proxy_url", "proxy_ca_certificate", "proxy_excludes", "http1_only", "http2_only"),
)
# The most objects that S3 deletes in one request.
_MOST_DELETED = 1000
# A request fails after this time without a byte of its answer. That includes the time to send it,
# and obstore shows no progress of uploads. So a large one may take four times as long as the
# previous one suggests, also if that has failed; the first is expected at 1 Mbit/s.
_SILENCE_S, _SMALL_BYTES = 30.0, 64 << 10
_MARGIN, _FIRST_BYTE_S, _LONGEST_S = 4, 8 / 1e6, 86_400


@runtime_checkable
class Store(Protocol):
    """Objects with keys like ``log/0000000001``. A call that raises OSError is repeated."""

    def get(self, key: str, most_bytes: int) -> bytes | None:
        """The object, or None; empty if it is larger than ``most_bytes``, without reading it."""

    def create(self, key: str, data: bytes) -> bool:
        """Creates the whole object at once, unless it exists; returns whether it did."""

    def keys(self, folder: str) -> list[str]:
        """All keys that begin with ``folder/``."""

    def delete(self, keys: Sequence[str]) -> None:
        """Deletes those of the objects that exist."""


class Folder:
    """A folder on a file system with hard links, such as ext4, NFS, Lustre or GPFS."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._path = folder_at(path)

    def __str__(self) -> str:
        return str(self._path)

    def get(self, key: str, most_bytes: int) -> bytes | None:
        path = self._path / key
        with suppress(FileNotFoundError):
            # NFS remembers that a name was missing, until its folder is opened.
            os.close(os.open(path.parent, os.O_RDONLY))
            with path.open("rb") as file:
                return file.read() if os.fstat(file.fileno()).st_size <= most_bytes else b""
        return None

    def create(self, key: str, data: bytes) -> bool:
        path, draft = self._path / key, self._path / f"{key}.draft-{secrets.token_hex(8)}"
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            with draft.open("xb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            os.link(draft, path)
        except FileExistsError:
            return False
        finally:
            draft.unlink(missing_ok=True)
        folder = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)
        return True

    def keys(self, folder: str) -> list[str]:
        with suppress(FileNotFoundError):
            return [f"{folder}/{name}" for name in os.listdir(self._path / folder)]
        return []

    def delete(self, keys: Sequence[str]) -> None:
        for key in keys:
            (self._path / key).unlink(missing_ok=True)


class Bucket:
    """A prefix in S3, Google Cloud Storage or Azure; needs the extra ``bucket``."""

    def __init__(self, url: str, **config: Any) -> None:
        """
        Args:
            url: ``s3://bucket/run``, ``gs://bucket/run`` or ``az://container/run``.
            config: for ``obstore.store.from_url``, which also reads the vendor's variables.
        """
        if not re.fullmatch(r"(s3|gs|az)://[\w.-]+(/[^?#@]*)?", url):
            # It may contain a password, so it is not printed.
            raise ValueError(
                "a bucket must be s3://NAME/PATH, gs://NAME/PATH or az://NAME/PATH, got another "
                "URL: set endpoint and credentials in the environment"
            )
        try:
            from obstore import exceptions, store
        except ImportError:
            raise ImportError(f"{url} needs obstore: pip install obstore") from None
        self._url, self._errors = url, exceptions
        # The default of 30 seconds for a request is too short for a piece on a slow link.
        # These options replace all that the environment has for the connection.
        vendor = {"s3": "AWS", "gs": "GOOGLE", "az": "AZURE"}[url[:2]]
        given = {name: os.environ.get(f"{vendor}_{name.upper()}") for name in _CONNECTION}
        options = {name: value for name, value in given.items() if value}
        options = {"timeout": f"{_LONGEST_S}s", **options, **config.pop("client_options", {})}

        @cache
        def connect(silence_s: float, retries: int) -> Any:
            own: Any = {"read_timeout": f"{silence_s * 1000:.0f}ms", **options}
            settings: Any = {"retry_config": {"max_retries": retries}, **config}
            return store.from_url(url, client_options=own, **settings)

        self._connect, self._byte_s = connect, _FIRST_BYTE_S
        with self._translated():
            self._store = connect(_SILENCE_S, 2)

    def __str__(self) -> str:
        return self._url

    @contextmanager
    def _translated(self) -> Iterator[None]:
        """Raises OSError without queries and response bodies, which may contain credentials."""
        try:
            yield
        except (self._errors.BaseError, OSError) as error:
            words = re.sub(r"\?\S+|(?<=//)\S+@", "", re.split(r"[<{\n]", str(error))[0])
            # Only the body has the provider's reason, such as an expired token.
            reason = re.search(r"<Code>(\w{1,64})</Code>", str(error))
            raise OSError(words + (f" ({reason[1]})" if reason else "")) from None

    def get(self, key: str, most_bytes: int) -> bytes | None:
        with self._translated(), suppress(FileNotFoundError):
            found = self._store.get(key)
            return bytes(found.bytes()) if found.meta["size"] <= most_bytes else b""
        return None

    def create(self, key: str, data: bytes) -> bool:
        # Azure may answer with either error.
        exists = self._errors.AlreadyExistsError, self._errors.PreconditionError
        with self._translated(), suppress(*exists), self._for_upload(len(data)) as store:
            store.put(key, data, mode="create")
            return True
        return False

    @contextmanager
    def _for_upload(self, size: int) -> Iterator[Any]:
        """A connection with a timeout that suits this many bytes; measures the upload."""
        if size <= _SMALL_BYTES:
            yield self._store
            return
        # Few different timeouts, since each needs its own connections.
        limit_s, begin_s = _SILENCE_S, time.monotonic()
        while limit_s < min(_MARGIN * size * self._byte_s, _LONGEST_S):
            limit_s *= 2
        try:
            yield self._connect(limit_s, 0)
        except Exception:
            self._byte_s = max(self._byte_s, (time.monotonic() - begin_s) / size)
            raise
        self._byte_s = (time.monotonic() - begin_s) / size

    def keys(self, folder: str) -> list[str]:
        with self._translated():
            return [found["path"] for found in self._store.list(folder).collect()]

    def delete(self, keys: Sequence[str]) -> None:
        # Only S3 accepts keys that do not exist, and continues after them.
        size = _MOST_DELETED if self._url.startswith("s3") else 1
        for start in range(0, len(keys), size):
            with self._translated(), suppress(FileNotFoundError):
                self._store.delete([*keys[start : start + size]])


def open_store(where: Where) -> Store:
    """The store at a path or URL; a store itself is returned."""
    if isinstance(where, Store):
        return where
    if not isinstance(where, str | os.PathLike) or where == "":
        raise TypeError(f"store must be a folder or a URL such as s3://bucket/run, got {where!r}")
    # A Path has turned the two slashes of a URL into one.
    if found := re.fullmatch(r"file:(//|//localhost)?(/(?!/).*)", str(where)):
        return Folder(unquote(found[2]))
    is_url = "://" in str(where) or re.match(r"(s3|gs|az):/", str(Path(where)))
    return Bucket(re.sub(":/+", "://", str(where), count=1)) if is_url else Folder(where)
