"""Stores what a release offers and documents, so that tests can compare later sources with it.

Run ``python tests/released/store.py NAME`` in a checkout of the release.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parent))

from pages import PAGES, ROOT, program  # noqa: E402
from released.interface import INTERNAL, not_in, options, stubs  # noqa: E402


def is_new(name: str, text: str) -> bool:
    """Whether no release has this file with this text."""
    return all(path.read_text("utf-8") != text for path in HERE.glob(f"*/{name}"))


def store(folder: Path) -> None:
    """Writes what is new of the public interface, and of the programs of pages and examples."""
    texts = {f"interface/{module}.pyi": stub for module, stub in stubs(INTERNAL).items()}
    for name in texts:
        for path in HERE.glob(f"*/{name}"):
            texts[name] = not_in(texts[name], path.read_text("utf-8"))
    texts["interface/options.json"] = json.dumps(options(), indent=0) + "\n"
    texts |= {f"programs/{page.stem}.py": program(page) for page in PAGES if program(page)}
    texts = {name: text for name, text in texts.items() if text and is_new(name, text)}
    # Examples import each other, so they are stored together.
    examples = {
        f"programs/examples/{x.name}": x.read_text("utf-8") for x in ROOT.glob("examples/*.py")
    }
    if any(is_new(name, text) for name, text in examples.items()):
        texts |= examples
    for name, text in texts.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, "utf-8")


if __name__ == "__main__":
    store(HERE / sys.argv[1])
