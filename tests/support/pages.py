"""What the pages promise: their programs, commands and files, as they stand there.

Programs that the pages and examples of earlier releases had are in ``tests/released``, for tests to
run once today's pages and examples have others.
"""

from __future__ import annotations

import doctest
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
CORE_CLASSES = ["PeriodicModelAverager", "HierarchicalModelAverager", "PostLocalSGDOptimizer"]


def blocks(page: Path, language: str) -> list[str]:
    """The fenced blocks of a page that bear this language."""
    return re.findall(
        rf"^```{language}\n(.*?)^```", page.read_text("utf-8"), re.DOTALL | re.MULTILINE
    )


def program(page: Path) -> str:
    """All Python of a page, top to bottom, as one program; a stored program is one already."""
    return page.read_text("utf-8") if page.suffix == ".py" else "\n".join(blocks(page, "python"))


def released_programs() -> list[Path]:
    """The stored programs that no page or example has today."""
    today = {program(page) for page in [*PAGES, *ROOT.glob("examples/*.py")]}
    stored = sorted(ROOT.glob("tests/released/*/programs/*.py"))
    return [path for path in stored if program(path) not in today]


def released_examples(name: str) -> list[Path]:
    """The folders with a stored version of this example, unless all their files are today's."""
    today = {path.name: path.read_text("utf-8") for path in ROOT.glob("examples/*.py")}
    stored = sorted(ROOT.glob(f"tests/released/*/programs/examples/{name}"))
    return [
        folder
        for folder in (path.parent for path in stored if not path.is_symlink())
        if any(today.get(path.name) != path.read_text("utf-8") for path in folder.glob("*.py"))
    ]


def is_long(path: Path) -> list[pytest.MarkDecorator]:
    """The mark of programs that only ``make test-all`` runs: old ones, and slow ones."""
    slow = ("own_method", "own_mpi_calls", "scikit_learn")
    is_slow = "released" in path.parts or path.stem in slow
    return [pytest.mark.long] * is_slow


def name_of(path: Path) -> str:
    """For tests: the name of a page or example, after its release if it is a stored one."""
    release = re.search(r"/released/(\w+)/", path.as_posix())
    return path.stem if release is None else f"{release[1]}-{path.stem}"


def commands(page: Path) -> list[str]:
    """The lines of a page's shell blocks: comments left out, continued lines joined."""
    text = "".join(blocks(page, "bash")).replace("\\\n", " ")
    lines = (re.sub(r"(^|\s)#.*", "", line).strip() for line in text.splitlines())
    return [line for line in lines if line]


def needs_frameworks(page: Path) -> bool:
    """Whether a page's program runs only where the frameworks are, as ``tests/frameworks`` does."""
    return any(f"from localsgd.{room}" in program(page) for room in ("frameworks", "jax"))


def needs_torch(page: Path) -> bool:
    """Whether a page's program runs only where torch is: ``tests/with_torch`` runs it then."""
    return (
        re.search(r"^(import|from) (torch|localsgd\.torch)\b", program(page), re.MULTILINE)
        is not None
    )


def require_examples_hold(documented: type) -> None:
    """Runs the examples in the docstring of a class, which must have some."""
    test = doctest.DocTestParser().get_doctest(documented.__doc__, {}, documented.__name__, None, 0)
    failed, attempted = doctest.DocTestRunner(verbose=False).run(test)
    assert attempted and not failed
