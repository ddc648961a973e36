"""How much memory a process can still use before Linux kills it."""

from __future__ import annotations

import mmap
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from ..machine.control_groups import ENTRIES, MOUNTED, groups_of

_RESERVE_BYTES = 64 << 20
# For each version of control groups: the files with limit and use, and the part of the use that the
# kernel can free, because it caches files.
_FILES = {
    2: ("memory.max", "memory.current", {"active_file", "inactive_file", "slab_reclaimable"}),
    1: (
        "memory.limit_in_bytes",
        "memory.usage_in_bytes",
        {"total_active_file", "total_inactive_file"},
    ),
}


def require_memory(nbytes: int) -> None:
    """Raises MemoryError unless this host has ``nbytes`` of free memory."""
    if nbytes <= mmap.PAGESIZE:
        return
    free = available_bytes()
    if nbytes + _RESERVE_BYTES > free:
        raise MemoryError(
            f"shared buffers must fit into the memory of the host: {nbytes:,} bytes wanted, "
            f"{free:,} available, of which {_RESERVE_BYTES:,} are left to the system"
        )


def available_bytes() -> int:
    """The number of bytes that this process can use without being killed."""
    return min([_system_available(), *_left_in_groups()])


def _system_available() -> int:
    """The free memory of the whole machine."""
    try:
        return _numbers(Path("/proc/meminfo"))["MemAvailable:"] * 1024
    except (OSError, KeyError):
        return sys.maxsize


def _left_in_groups(entries: Path = ENTRIES, mounted: Path = MOUNTED) -> Iterator[int]:
    """The free memory in each control group with a limit that contains this process."""
    for version, folder in groups_of("memory", entries, mounted):
        limit, use, reclaimable = _FILES[version]
        # There may be no such group, or no limit.
        with suppress(OSError, ValueError):
            most, used = (int((folder / name).read_text()) for name in (limit, use))
            stat = _numbers(folder / "memory.stat")
            yield max(most - used + sum(stat.get(name, 0) for name in reclaimable), 0)


def _numbers(file: Path) -> dict[str, int]:
    """The numbers in a file whose lines consist of a name and a number."""
    words = (line.split() for line in file.read_text().splitlines())
    return {name: int(number) for name, number, *_ in words}
