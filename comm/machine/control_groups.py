"""Finds the control groups that limit this process, as in a container or a job of Slurm."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

ENTRIES = Path("/proc/self/cgroup")
MOUNTED = Path("/sys/fs/cgroup")


def groups_of(controller: str, entries: Path, mounted: Path) -> Iterator[tuple[int, Path]]:
    """The version and the folder of each group that may contain this process.

    In a container, the path in ``entries`` may be that of the machine, while the container's group
    is the root. So some of the folders may not exist.
    """
    try:
        lines = entries.read_text().splitlines()
    except OSError:
        return
    for line in lines:
        number, controllers, path = line.split(":", 2)
        if number == "0":
            version, root = 2, mounted
        elif controller in controllers.split(","):
            version, root = 1, mounted / controller
        else:
            continue
        group = root / path.lstrip("/")
        for folder in (group, *group.parents):
            yield version, folder
            if folder == root:
                break
