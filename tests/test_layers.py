"""Which package may import which: only those before it in one list."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[1]

LAYERS = (
    *("on_demand", "progress"),
    *("comm", "checks", "dependents", "resizing", "folder_lock", "schedules", "lr", "arrays"),
    *("data", "optim", "outer", "store", "engine", "averagers", "gradients", "training"),
    # So the core names neither of the averagers that differ most from the others.
    *("auto", "tuning", "simulate", "gossip", "decoupled", "checkpoint", "elastic", "sites"),
    *("methods", "telemetry", "cli", "moved", "localsgd", "torch", "jax", "frameworks", "wrap"),
)


def sources() -> Iterator[tuple[str, Path]]:
    """Every source file with its package: a folder or file of ``localsgd``, or ``comm``."""
    for path in ROOT.glob("comm/**/*.py"):
        yield "comm", path
    for path in ROOT.glob("localsgd/**/*.py"):
        yield package(path.relative_to(ROOT).with_suffix("").parts), path


def package(names: tuple[str, ...]) -> str:
    """``localsgd`` stands for its own ``__init__``, which imports the others."""
    return names[1] if len(names) > 1 and names[1] != "__init__" else "localsgd"


def imported(path: Path) -> Iterator[tuple[str, ...]]:
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.Import):
            yield from (tuple(alias.name.split(".")) for alias in node.names)
        if isinstance(node, ast.ImportFrom) and not node.level:
            parts = tuple((node.module or "").split("."))
            # `from localsgd import outer` imports a package, `from localsgd import SGD` all.
            yield from (
                (*parts, alias.name) if parts == ("localsgd",) and alias.name in LAYERS else parts
                for alias in node.names
            )


def test_a_package_imports_only_packages_before_it() -> None:
    wrong = [
        f"{path.relative_to(ROOT)} imports {'.'.join(names)}"
        for own, path in sources()
        for names in imported(path)
        if names[0] == "localsgd" and LAYERS.index(package(names)) > LAYERS.index(own)
    ]
    assert wrong == []


def test_only_one_file_of_comm_imports_mpi() -> None:
    """So that threads, a single worker and plans need none."""
    users = {
        path.stem
        for path in ROOT.glob("comm/**/*.py")
        if any(names[0] == "mpi4py" for names in imported(path))
    }
    assert users == {"mpi_library"}
