"""Workers that are threads share numpy's global generator, unlike the ranks of an MPI job."""

from functools import partial

import numpy as np
import pytest

from localsgd import run_threads
from localsgd.simulate import simulate


@pytest.mark.main
@pytest.mark.parametrize(
    "run",
    [
        partial(run_threads, 4),
        partial(simulate, workers=4, step_time_s=1.0, network="host=10GB/s,1us; wan=1GB/s,1ms"),
    ],
)
def test_only_the_global_generator_causes_one_warning(run):
    run(lambda comm: np.random.default_rng(0).permutation(400))
    with pytest.warns(UserWarning, match="default_rng") as caught:
        run(lambda comm: np.random.permutation(400))
    assert len(caught) == 1
