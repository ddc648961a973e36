"""Gives a test that takes ``workers`` every group that this process can take part in."""

from __future__ import annotations

import pytest

from support.backends import LAYOUTS, available, under_mpi

# One host, hosts of unequal size and hosts of equal size each stand for one number of ranks; with
# --every each number has every layout.
USUAL = ("1", "2", "2+1", "2+2", "3+2+1")
assert all(layout in LAYOUTS[size] for size, layout in zip(LAYOUTS, USUAL, strict=True))


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "workers" in metafunc.fixturenames:
        is_every = metafunc.config.getoption("--every")
        params = [
            pytest.param(workers, marks=[pytest.mark.mpi] if under_mpi() else [], id=str(workers))
            for workers in available()
            if is_every or workers.hosts in USUAL
        ]
        metafunc.parametrize("workers", params)
