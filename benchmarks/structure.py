"""The size of the engine's classes, and the depth of a step: ``python -m benchmarks.structure``."""

from __future__ import annotations

import ast
import importlib
import inspect
import pkgutil
import textwrap
from collections.abc import Iterator
from importlib.util import find_spec
from typing import Any

import numpy as np

import localsgd
from localsgd.outer import SGD, Block


def methods_of(kind: type) -> set[str]:
    """Methods and properties, inherited ones too, except public ones of a single statement."""
    found: dict[str, bool] = {}
    for base in reversed(kind.__mro__):
        if not base.__module__.startswith("localsgd"):
            continue
        (source,) = ast.parse(textwrap.dedent(inspect.getsource(base))).body
        assert isinstance(source, ast.ClassDef)
        own: dict[str, bool] = {}
        for node in source.body:
            if isinstance(node, ast.FunctionDef):
                statements = node.body[ast.get_docstring(node) is not None :]
                is_simple = len(statements) == 1 and not hasattr(statements[0], "body")
                counts = node.name.startswith("_") or not is_simple
                own[node.name] = own.get(node.name, False) or counts
        found.update(own)
    return {name for name, counts in found.items() if counts}


def classes() -> Iterator[type]:
    of_torch = ("torch.training", "torch.methods") if find_spec("torch") else ()
    for name in ("engine", "averagers", "auto", "training", "methods", *of_torch):
        package = importlib.import_module(f"localsgd.{name}")
        for entry in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
            members = vars(importlib.import_module(entry.name)).values()
            yield from (
                it for it in members if isinstance(it, type) and it.__module__ == entry.name
            )


def frames_of(training: Any) -> list[str]:
    """The functions from ``step`` down to the outer optimizer's ``update``."""
    found: list[str] = []
    update = SGD.update

    def noting(self: SGD, block: Block) -> None:
        names = [frame.function for frame in inspect.stack()]
        found[:] = [*reversed(names[1 : names.index("frames_of")]), "update"]
        update(self, block)

    SGD.update = noting  # type: ignore[method-assign]
    try:
        training.step()
    finally:
        SGD.update = update  # type: ignore[method-assign]
    return found


def main() -> None:
    for kind in sorted(classes(), key=lambda kind: -len(methods_of(kind)))[:5]:
        print(f"{len(methods_of(kind))} methods: {kind.__name__}")
    params = localsgd.Arena({"w": np.zeros(2)})
    trainings: dict[str, Any] = {"numpy": localsgd.DiLoCo(localsgd.optim.SGD(params, lr=0.1), 1)}
    if find_spec("torch"):
        torch, adapter = map(importlib.import_module, ("torch", "localsgd.torch"))
        trainings["PyTorch"] = adapter.DiLoCo(
            torch.optim.SGD(torch.nn.Linear(1, 1).parameters()), 1
        )
    for name, training in trainings.items():
        frames = frames_of(training)
        print(f"{len(frames)} frames in {name}: {', '.join(frames)}")


if __name__ == "__main__":
    main()
