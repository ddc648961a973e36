"""A lock file, so that only one job at a time writes to a folder.

The system's lock (``flock``) shows immediately that a folder is free, even after a job was killed.
But some file systems do not support it, others do not show it to other hosts (NFS with ``nolock``,
Lustre with ``localflock``), on NFS it can outlive a lost host, and forked processes inherit it. So
the job that has the lock also renews the time of the file; if it is not renewed, the lock is stale.
Only a job on the same host and mount can rely on ``flock`` and need not wait for that.
"""

from __future__ import annotations

import fcntl
import os
import socket
import threading
import time
import weakref
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

from localsgd.comm.communicator import Communicator

_RENEWED_S = 3.0
# A lock that was not renewed for this long is stale.
_STALE_S = 15.0
_MOST_BYTES = 1024
# The lock file of ``hold_folder``.
IN_USE = ".in-use"


def folder_at(path: str | os.PathLike[str]) -> Path:
    """The absolute path of a folder; ``~`` is the user's, unless earlier releases made one."""
    folder = Path(path)
    return (folder if folder.exists() else folder.expanduser()).resolve()


class FolderLock:
    """The lock file ``path`` of the folder in which it is."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = -1
        # Removes the lock file; None before the lock was taken and after ``release``.
        self._taken: weakref.finalize[..., FolderLock] | None = None

    def take(self) -> bool:
        """Locks the folder for this job; returns False if this job already has the lock.

        If it is not certain that the folder is free, this waits to see if the lock is renewed.
        """
        if self._taken is not None and self._taken.alive and _is_at(self._path, self._file):
            return False
        former = _HELD.get(self._path)
        if self._taken is None and former is not None:
            # A cell of a notebook is run again, whose last error still refers to the former lock.
            self._taken = former._taken
        if self._taken is not None:
            self._taken()
        is_left = self._path.exists()
        if is_left and not self.is_free() and self._is_renewed():
            raise self._refusal()
        # Setting an Event would block if the garbage collector did it in the thread that waits.
        self._file, held = self._made(replace=is_left), threading.Lock()
        held.acquire()
        _HELD[self._path] = self
        threading.Thread(
            target=_renew, args=(self._file, held), name="localsgd-lock", daemon=True
        ).start()
        # Also when the object is deleted, for example because a notebook cell is run again.
        self._taken = weakref.finalize(self, _release, self._path, self._file, held, os.getpid())
        return True

    def release(self) -> None:
        """Unlocks the folder for other jobs."""
        if self._taken is not None:
            self._taken()
        self._taken = None

    def is_free(self) -> bool:
        """Whether it is certain that no job has the lock; does not wait."""
        try:
            file = os.open(self._path, os.O_RDONLY)
        except FileNotFoundError:
            return True
        except OSError:
            return False
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            mount = os.read(file, _MOST_BYTES).decode(errors="replace").partition("\n")[2]
            return mount == _mount_of(file)
        except OSError:
            return False
        finally:
            os.close(file)

    def is_held(self) -> bool:
        """Whether a job that is alive has the lock, by all that can be seen without waiting."""
        try:
            return not self.is_free() and time.time() - self._state().st_mtime < _STALE_S
        except FileNotFoundError:
            return False

    def _made(self, *, replace: bool) -> int:
        """Makes a new lock file, open and locked; ``replace`` allows replacing a stale one."""
        new = self._path.with_name(f"{self._path.name}-{uuid4().hex[:8]}")
        file = os.open(new, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
        try:
            # Without flock, renewing the file is enough.
            with suppress(OSError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            holder = f"process {os.getpid()} on {socket.gethostname()}\n{_mount_of(file)}"
            # An empty lock needs no room, so a job can take it to make some on a full disk.
            with suppress(OSError):
                os.write(file, holder.encode())
            # Other hosts see only what the server has.
            os.fsync(file)
            if replace or not self._linked(new):
                new.rename(self._path)
        except (OSError, ValueError):
            os.close(file)
            raise
        finally:
            new.unlink(missing_ok=True)
        return file

    def _linked(self, new: Path) -> bool:
        """Gives a file the lock's name, so that of jobs that start together only one succeeds.

        Returns False on a file system without links.
        """
        try:
            os.link(new, self._path)
        except OSError:
            if not self._path.exists():
                return False
            # NFS may report an error although it has made the link.
            if not self._path.samefile(new):
                raise self._refusal() from None
        return True

    def _is_renewed(self) -> bool:
        """Waits until the lock is renewed or stale."""
        end_s = time.monotonic() + _STALE_S
        with suppress(FileNotFoundError):
            before = self._state()
            while time.monotonic() < end_s:
                time.sleep(_RENEWED_S / 10)
                if self._state().st_mtime_ns != before.st_mtime_ns:
                    return True
        return False

    def _state(self) -> os.stat_result:
        # Open the file, so that NFS asks the server instead of a cache that may be a minute old.
        with suppress(OSError):
            os.close(os.open(self._path, os.O_RDONLY))
        return self._path.stat()

    def _refusal(self) -> ValueError:
        holder = ""
        with suppress(OSError), self._path.open(errors="replace") as file:
            holder = file.readline(_MOST_BYTES).strip()
        return ValueError(
            f"another job writes to {self._path.parent}: {holder or 'an unknown process'}. If that "
            f"job has ended, remove {self._path}"
        )


def _mount_of(file: int) -> str:
    """A text that is equal only for processes that see each other's ``flock`` on this file.

    The host's name would not do: containers of different hosts may have the same.
    """
    kernel = socket.gethostname()
    with suppress(OSError):
        kernel = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{kernel} {os.fstat(file).st_dev}"


class FolderInUse(ValueError):
    """Another job writes to a folder."""


class Unwritable(ValueError):
    """A folder cannot be made or written to, as on a full disk."""


def hold_folder(folder: Path, comm: Communicator) -> FolderLock:
    """Has the folder for this job until nobody refers to what this returns. Collective.

    Raises:
        FolderInUse: on every rank, if another job has it.
        Unwritable: on every rank, if it cannot be written to.
    """
    # Not the lock of checkpoints, which may be in the same folder.
    path = folder.resolve() / IN_USE
    problem = ""
    is_unwritable = False
    # Another object of this process may have it, such as the log of asynchronous training.
    lock = _HELD.setdefault(path, FolderLock(path))
    if comm.rank == 0:
        try:
            folder.mkdir(parents=True, exist_ok=True)
            lock.take()
        except (OSError, ValueError) as error:
            problem = str(error)
            is_unwritable = isinstance(error, OSError)
    problem, is_unwritable = comm.collect([problem, is_unwritable])[0]
    if problem:
        raise (Unwritable if is_unwritable else FolderInUse)(problem)
    return lock


# The locks that this process has taken.
_HELD = weakref.WeakValueDictionary[Path, FolderLock]()


def _renew(file: int, held: threading.Lock) -> None:
    while not held.acquire(timeout=_RENEWED_S):
        with suppress(OSError):
            os.utime(file)
    os.close(file)


def _release(path: Path, file: int, held: threading.Lock, process: int) -> None:
    # A forked child must not remove the job's lock when it ends.
    if os.getpid() == process:
        if _is_at(path, file):
            with suppress(OSError):
                path.unlink()
        held.release()


def _is_at(path: Path, file: int) -> bool:
    """Whether an open file still has this name; another job may have replaced a stale lock."""
    try:
        return os.path.samestat(path.stat(), os.fstat(file))
    except OSError:
        return False
