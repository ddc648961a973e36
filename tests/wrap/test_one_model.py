"""After a fall-back, or a switch that ``equalizes``, all ranks train one model."""

import json

import pytest
from torch.testing import assert_close

from support.wrapped_jobs import Job, run_forked

pytestmark = pytest.mark.main

# The first of these and the divided ones fall back after step 4.
REPLICATED = "clipping", "numbers", "expert", "two optimizers"
DIVIDED = "owning", "slicing"


@pytest.fixture(scope="module")
def ends(tmp_path_factory):
    options = {"settings": {0: {"period": 4}, 10: {"equalizes": True}}}
    folder = tmp_path_factory.mktemp("one model")
    job = Job(
        ["one_model.py", *REPLICATED, *DIVIDED], folder, {"LOCALSGD_WRAP": json.dumps(options)}
    )
    run_forked([job], wrapped=True)
    assert job.said.count("from step 5 on, workers average their gradients") == 3, job.said
    return [job.result(f"ends-{rank}.pt") for rank in (0, 1)]


@pytest.mark.parametrize("name", REPLICATED)
def test_weights_and_optimizer_states_are_equal(ends, name):
    assert_close(ends[0][name], ends[1][name], rtol=0, atol=0)


def test_state_that_ranks_divide_stays_as_it_is(ends):
    for name in DIVIDED:
        assert_close(ends[0][name][0], ends[1][name][0], rtol=0, atol=0)
    for rank, own in enumerate(ends):
        (owned,), (sliced,) = own["owning"][1], own["slicing"][1]
        assert [number for number in owned if owned[number]["momentum"].any()] == [rank, rank + 2]
        assert all((state["rows"] == 1 + rank).all() for state in sliced.values())
