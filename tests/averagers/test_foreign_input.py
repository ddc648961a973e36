"""Infinities, arrays of other libraries, and a communicator that the program has written."""

import numpy as np
import pytest

from localsgd import Arena, ModelAverager, average_parameters, every, run_threads, solo

pytestmark = pytest.mark.main


@pytest.mark.parametrize(
    ("hosts", "dtype", "padding", "in_arena"),
    [
        ("2", "float64", 1, False),
        ("2", "float32", 30_000, False),
        ("2", "float32", 30_000, True),
        ("1+1", "float16", 1, True),
        ("1+1", "float64", 30_000, False),
    ],
)
def test_the_function_gives_numpys_mean_of_infinities(hosts, dtype, padding, in_arena):
    inf, most = np.inf, np.finfo(dtype).max
    table = np.array(
        [[-inf, inf, 1, inf, np.nan, most, 1], [-inf, 2, inf, -inf, 1, -most, 2]], dtype
    )

    def work(comm):
        params = {"table": table[comm.rank].copy(), "rest": np.full(padding, comm.rank, dtype)}
        if in_arena:
            params = Arena(params, start="keep")
        average_parameters(params)
        np.testing.assert_array_equal(params["table"], [-inf, inf, inf, np.nan, np.nan, 0, 1.5])
        assert (params["rest"] == 0.5).all()

    run_threads(2, work, hosts=hosts)


def test_a_programs_own_communicator_gets_flat_arrays():
    class Recording:
        def __init__(self, comm):
            self.comm = comm
            self.shapes = []

        def __getattr__(self, name):
            return getattr(self.comm, name)

        def allreduce(self, buffer, op, **options):
            self.shapes.append(buffer.shape)
            self.comm.allreduce(buffer, op, **options)

    def work(comm):
        own = Recording(comm)
        params = [np.full((2, 3), 2.0 * comm.rank).T, np.zeros(4)]
        average_parameters(params, own)
        assert (params[0] == 1).all()
        averager = ModelAverager(every(1), own)
        averager.average_parameters(params)
        assert own.shapes == [(6,), (4,), (10,)]
        assert averager.traffic.calls == 1

    run_threads(2, work)


@pytest.mark.parametrize(
    ("entry", "remedy"),
    [
        (7, "leave it out if it is a counter"),
        (np.zeros(1, int), "leave it out if it is a counter"),
        # CuPy needs a GPU, so this only has the name of its class.
        (type("ndarray", (), {"__module__": "cupy"})(), r"cupy\.asnumpy"),
    ],
)
def test_the_error_for_an_entry_says_what_to_do(entry, remedy):
    with pytest.raises(TypeError, match=f"parameter '1' must.*{remedy}"):
        average_parameters([np.zeros(1), entry], solo())
