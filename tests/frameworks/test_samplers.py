"""Whether a loader that a trainer's subclass has made is divided already."""

import pytest
from torch.utils.data import SequentialSampler

from localsgd import run_threads
from localsgd.frameworks.samplers import yields_own_share


@pytest.mark.parametrize("is_own", [True, False])
def test_a_copy_of_half_the_data_is_a_share_only_if_the_ranks_have_other_samples(is_own):
    def work(comm):
        dataset = [{"number": number} for number in range(20)]
        half = dataset[comm.rank * is_own :: 2]
        return yields_own_share(SequentialSampler(half), half, dataset, comm)

    assert run_threads(2, work) == [is_own] * 2


@pytest.mark.parametrize(("second", "is_own"), [([0, 1, 5], True), ([1, 0, 0], False)])
def test_shares_that_were_drawn_with_replacement_may_overlap(second, is_own):
    def work(comm):
        return yields_own_share(second if comm.rank else [0, 0, 1], range(6), range(6), comm)

    assert run_threads(2, work) == [is_own] * 2
