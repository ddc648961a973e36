"""Infinities, arrays of other libraries, and a communicator that the program has written."""

import numpy as np
import pytest

from localsgd import Arena, average_parameters, run_threads, solo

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
