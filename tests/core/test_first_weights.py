"""The errors of ``begin`` for unequal weights, and for the state of other parameters."""

import numpy as np
import pytest

from localsgd import MismatchError, ModelAverager, codecs, every, outer, run_threads

pytestmark = pytest.mark.main


def test_with_compression_the_error_names_the_order_for_resuming():
    def work(comm):
        with pytest.raises(MismatchError, match=r"call load_state_dict\(\) before begin\(\)"):
            ModelAverager(every(2), compress=codecs.Int8()).begin(np.full(4, float(comm.rank)))

    run_threads(2, work, hosts="1+1")


def test_with_compression_the_error_says_how_to_begin_again():
    def work(comm):
        w = np.zeros(4)
        averager = ModelAverager(every(2), compress=codecs.Int8())
        averager.begin(w)
        w += comm.rank
        with pytest.raises(MismatchError, match=r"call reset\(\) before begin"):
            averager.begin(w)
        averager.reset()
        averager.begin(w)

    run_threads(2, work, hosts="1+1")


@pytest.mark.parametrize("options", [{"outer": outer.SGD(0.5)}, {"compress": codecs.Int8()}])
def test_all_ranks_refuse_a_state_with_one_more_array_even_if_their_shard_fits(options):
    def work(comm):
        earlier = ModelAverager(every(2), **options)
        earlier.begin([np.zeros(13), np.zeros(1)])
        averager = ModelAverager(every(2), **options)
        averager.load_state_dict(earlier.state_dict())
        with pytest.raises(ValueError, match="or other parameters"):
            averager.begin([np.zeros(13)])

    run_threads(4, work, hosts="2+2")
