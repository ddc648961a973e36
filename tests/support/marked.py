"""Cases of tests that ``make test`` leaves to ``make test-all``, or that need a newer torch."""

from __future__ import annotations

from typing import Any

import pytest


def long(*cases: Any) -> list[Any]:
    """Cases for ``make test-all``; a tuple holds the values of several arguments."""
    return _marked(pytest.mark.long, cases)


def faults(*cases: Any) -> list[Any]:
    """Cases that kill processes."""
    return _marked(pytest.mark.faults, cases)


def needs_torch(version: str) -> pytest.MarkDecorator:
    """Skips a test with an older torch, as in ``make test-versions``."""
    import torch

    from localsgd.torch.distributed.versions import is_older

    return pytest.mark.skipif(is_older(torch.__version__, version), reason=f"needs torch {version}")


def _marked(mark: pytest.MarkDecorator, cases: tuple[Any, ...]) -> list[Any]:
    return [
        pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=mark) for case in cases
    ]
