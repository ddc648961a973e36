"""Frameworks on workers that differ in batch size, accumulation, precision or speed."""

from __future__ import annotations

import pytest
import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader

from localsgd import MismatchError
from localsgd.frameworks import attach
from localsgd.torch import AutoSGD

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.mark.parametrize("is_alone", [False, True])
def test_accelerate_refuses_to_divide_loaders_with_unequal_batch_sizes(comm, is_alone):
    made, model = attach(Accelerator(), AutoSGD), nn.Linear(1, 1)
    others = [] if is_alone else [model, torch.optim.SGD(model.parameters(), 0.1)]
    with pytest.raises(MismatchError, match=r"batch_size must .* got \[16, 4.*ShardSampler"):
        made.prepare(*others, DataLoader(range(320), batch_size=4 if comm.rank else 16))


def test_one_rank_may_prepare_a_loader_without_the_others(comm):
    made = attach(Accelerator(), AutoSGD)
    if comm.rank == 0:
        made.prepare(DataLoader(range(320), batch_size=4))
    assert comm.collect(comm.rank) == [*range(comm.size)]
