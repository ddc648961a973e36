"""Stores what a release offers and documents, so that tests can compare later sources with it.

Run ``python tests/released/store.py NAME`` in a checkout of the release.
"""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parent))

from released.interface import INTERNAL, not_in, options, stubs  # noqa: E402
from support.pages import PAGES, ROOT, program  # noqa: E402


def is_new(name: str, text: str) -> bool:
    """Whether no release has this text in this file, or in a program of any name."""
    pattern = "*/programs/*.py" if name.startswith("programs/") else f"*/{name}"
    return all(path.read_text("utf-8") != text for path in HERE.glob(pattern))


def with_imports(example: Path) -> dict[str, str]:
    """The texts of an example and of the others that it imports, by the name of the file."""
    texts = {example.name: example.read_text("utf-8")}
    for module in re.findall(r"^ *(?:from|import) (\w+)", texts[example.name], re.M):
        if (imported := example.with_name(f"{module}.py")).exists():
            texts |= with_imports(imported)
    return texts


def store_examples(source: Path, folder: Path) -> None:
    """Copies the examples that no release has, with links to the known ones that they import."""
    known = [path for path in HERE.glob("*/programs/examples/*.py") if not path.is_symlink()]

    def original(name: str) -> Path | None:
        return next((it for it in known if with_imports(it) == with_imports(source / name)), None)

    new = [with_imports(path) for path in source.glob("*.py") if not original(path.name)]
    for name, text in {name: text for texts in new for name, text in texts.items()}.items():
        folder.mkdir(parents=True, exist_ok=True)
        if found := original(name):
            (folder / name).symlink_to(os.path.relpath(found, folder))
        else:
            (folder / name).write_text(text, "utf-8")


def store(folder: Path) -> None:
    """Writes what is new of the public interface, and of the programs of pages and examples."""
    texts = {f"interface/{module}.pyi": stub for module, stub in stubs(INTERNAL).items()}
    for name in texts:
        for path in HERE.glob(f"*/{name}"):
            texts[name] = not_in(texts[name], path.read_text("utf-8"))
    texts["interface/options.json"] = json.dumps(options(), indent=0) + "\n"
    texts |= {f"programs/{page.stem}.py": program(page) for page in PAGES if program(page)}
    texts = {name: text for name, text in texts.items() if text and is_new(name, text)}
    store_examples(ROOT / "examples", folder / "programs/examples")
    for name, text in texts.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, "utf-8")


if __name__ == "__main__":
    store(HERE / sys.argv[1])
