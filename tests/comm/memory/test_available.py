"""How much memory a container leaves, from files as the kernel writes them."""

from __future__ import annotations

from pathlib import Path

import pytest

from localsgd.comm.memory.available import _left_in_groups

pytestmark = pytest.mark.main

UNLIMITED_1 = "9223372036854771712"


def group(folder: Path, *files: tuple[str, str]) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in files:
        (folder / name).write_text(f"{text}\n")


def left(tmp_path: Path, entries: str) -> int:
    (tmp_path / "entries").write_text(entries)
    return min(_left_in_groups(tmp_path / "entries", tmp_path))


def test_what_the_kernel_keeps_of_files_is_free(tmp_path: Path) -> None:
    """1000 less 900 in use, of which 500 are of files and 50 names of files."""
    stat = "anon 350\nfile 560\nshmem 60\ninactive_file 400\nactive_file 100\nslab_reclaimable 50"
    group(
        tmp_path / "job",
        ("memory.max", "1000"),
        ("memory.current", "900"),
        ("memory.stat", stat),
    )
    assert left(tmp_path, "0::/job\n") == 1000 - 900 + 500 + 50


def test_the_tightest_of_nested_groups_counts(tmp_path: Path) -> None:
    """A step of a job: itself without a limit, in a job with one, on a node with a wider one."""
    for path, limit, use in ("a/b/c", "max", "10"), ("a/b", "100", "30"), ("a", "400", "350"):
        files = ("memory.max", limit), ("memory.current", use), ("memory.stat", "anon 10")
        group(tmp_path / path, *files)
    assert left(tmp_path, "0::/a/b/c\n") == 400 - 350
    (tmp_path / "a" / "memory.current").write_text("200")
    assert left(tmp_path, "0::/a/b/c\n") == 100 - 30


@pytest.mark.parametrize("path", ["job", "docker/of/the/machine"])
def test_version_1_has_other_names(tmp_path: Path, path: str) -> None:
    """In a container the path is that of the machine, and the group is the root."""
    stat = "cache 70\ninactive_file 1\ntotal_inactive_file 40\ntotal_active_file 20"
    limit, use = "memory.limit_in_bytes", "memory.usage_in_bytes"
    group(tmp_path / "memory", (limit, UNLIMITED_1), (use, "5000"), ("memory.stat", "cache 1"))
    group(
        tmp_path / "memory" / ("job" if path == "job" else ""),
        *((limit, "1000"), (use, "700"), ("memory.stat", stat)),
    )
    entries = f"12:cpu,cpuacct:/{path}\n4:memory:/{path}\n1:name=systemd:/x\n0::/\n"
    assert left(tmp_path, entries) == 1000 - 700 + 60
