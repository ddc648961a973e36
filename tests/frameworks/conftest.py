"""The workers of the files ``*_on_ranks.py``, which run on every rank of a job."""

from __future__ import annotations

import gc
import os

import pytest

os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"


def pytest_configure(config):
    # transformers 4 says so if checkpoints are less than a second apart.
    config.addinivalue_line("filterwarnings", "ignore:mtime may not be reliable")
    # In a docstring of torchao, when Python first compiles it.
    config.addinivalue_line("filterwarnings", "ignore:.*invalid escape sequence")


@pytest.fixture(scope="session")
def comm():
    import torch

    from localsgd.frameworks import connect

    torch.set_num_threads(1)
    # Trainers collect garbage at each start, which would take longer than these trainings.
    gc.collect()
    gc.freeze()
    return connect()


@pytest.fixture(autouse=True)
def _without_earlier_options():
    """transformers 4 leaves these variables behind, so later tests would compile or autocast."""
    yield
    os.environ.pop("ACCELERATE_DYNAMO_BACKEND", None)
    os.environ.pop("ACCELERATE_MIXED_PRECISION", None)
