"""A barrier that only some ranks call leaves the collectives of the others as they are."""

import numpy as np

from localsgd.comm.codecs import Int8


def test_it_says_whether_all_ranks_have_called_it(workers):
    def body(comm):
        assert comm.optional_barrier()
        for caller in range(comm.size if comm.size > 1 else 0):
            assert comm.rank != caller or not (comm.optional_barrier() or comm.optional_barrier())
            assert comm.collect(comm.rank) == [*range(comm.size)]

    workers.run(body)


def test_means_that_have_begun_to_send_keep_their_bits(workers):
    def body(comm):
        def mean(count, codec, callers):
            values = comm.allocate(count, np.float32)
            values[...] = np.random.default_rng(comm.rank).normal(size=count)
            assert comm.rank not in callers or not comm.optional_barrier()
            comm.allreduce(values, "mean", codec=codec, finite=True)
            return values.tobytes()

        for count, codec in ((8, None), (300_000, None), (300_000, Int8())):
            wanted = mean(count, codec, ())
            for callers in (range(1, comm.size), range(min(1, comm.size - 1))):
                assert mean(count, codec, callers) == wanted

    workers.run(body)
