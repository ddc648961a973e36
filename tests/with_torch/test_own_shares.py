"""Whether a loader that a trainer's subclass has made is divided already.

The ranks are processes, as a trainer's are, since the check seeds the global generators.
"""

import random

import numpy as np
import pytest
import torch
from torch.utils.data import RandomSampler, SequentialSampler

from localsgd.frameworks.samplers import yields_own_share
from localsgd.torch import world
from support.torch_ranks import run_ranks


@pytest.mark.parametrize("is_own", [True, False])
def test_a_copy_of_half_the_data_is_a_share_only_if_the_ranks_have_other_samples(is_own):
    def body(rank):
        dataset = [{"number": number} for number in range(20)]
        half = dataset[rank * is_own :: 2]
        return yields_own_share(SequentialSampler(half), half, dataset, world())

    assert run_ranks(2, body) == [is_own] * 2


@pytest.mark.parametrize(("second", "is_own"), [([0, 1, 5], True), ([1, 0, 0], False)])
def test_shares_that_were_drawn_with_replacement_may_overlap(second, is_own):
    def body(rank):
        return yields_own_share(second if rank else [0, 0, 1], range(6), range(6), world())

    assert run_ranks(2, body) == [is_own] * 2


def test_a_random_part_is_no_share_and_the_generators_keep_their_states():
    def seed(rank):
        for set_seed in (random.seed, np.random.seed, torch.manual_seed):
            set_seed(rank + 1)

    def draw():
        return random.random(), np.random.rand(), torch.rand(()).item()

    def body(rank):
        seed(rank)
        expected = draw()
        seed(rank)
        data = range(20)
        assert not yields_own_share(RandomSampler(data, num_samples=10), data, data, world())
        assert draw() == expected

    run_ranks(2, body)
