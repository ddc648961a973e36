"""Which folder may import which: only those of its own row and of the rows before it."""

import ast
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

pytestmark = pytest.mark.main

ROOT = Path(__file__).parents[1]

ROWS = [
    "comm",
    "checks arrays store on_demand moved",
    "optim outer lr data",
    "core",
    "core.options",
    "averagers gossip tuning",
    "operations simulate sites",
    "methods cli jax keras",
    "torch.distributed torch.device",
    "torch",
    "torch.model torch.gradients torch.options",
    "torch.methods torch.tuning torch.inspection torch.operations",
    "frameworks",
    "wrap",
]
ROW = {folder: index for index, row in enumerate(ROWS) for folder in row.split()}


@cache
def sources():
    """The path of each module, by its name below ``localsgd``."""
    paths = [*ROOT.glob("comm/**/*.py"), *ROOT.glob("localsgd/**/*.py")]
    names = (".".join(path.relative_to(ROOT).with_suffix("").parts) for path in paths)
    return {
        name.removeprefix("localsgd.").removesuffix(".__init__"): path
        for name, path in zip(names, paths, strict=True)
    }


def imported(module):
    """The modules that this one imports anywhere, also for type checkers."""
    for node in ast.walk(ast.parse(sources()[module].read_text("utf-8"))):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        if isinstance(node, ast.ImportFrom) and not node.level:
            for alias in node.names:
                inner = f"{node.module}.{alias.name}"
                yield inner if inner.removeprefix("localsgd.") in sources() else node.module


def folder_of(module):
    return max((folder for folder in ROW if f"{module}.".startswith(f"{folder}.")), key=len)


@cache
def imports():
    """Pairs of modules; the two that only list the public names import everything."""
    return [
        (module, other.removeprefix("localsgd."))
        for module in sources().keys() - {"__init__", "torch"}
        for other in imported(module)
        if other.startswith("localsgd.")
    ]


def test_a_folder_imports_no_later_row():
    wrong = [
        f"{module} imports {other}"
        for module, other in imports()
        if ROW[folder_of(other)] > ROW[folder_of(module)] and not module.endswith("wiring")
    ]
    assert sorted(wrong) == []


def test_the_folders_of_a_row_have_no_cycle():
    used = {folder: set() for folder in ROW}
    for module, other in imports():
        folder, other_folder = folder_of(module), folder_of(other)
        if folder != other_folder and ROW[folder] == ROW[other_folder]:
            used[folder].add(other_folder)
    assert len(list(TopologicalSorter(used).static_order())) == len(ROW)


def test_only_one_file_of_comm_imports_mpi():
    """So that threads, a single worker and plans need none."""
    users = {
        module
        for module in sources()
        if module.startswith("comm.") and any(it.startswith("mpi4py") for it in imported(module))
    }
    assert users == {"comm.transports.mpi_library"}
