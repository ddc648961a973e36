"""A nested dict of numpy resumes bit for bit, and its export is the flushed model."""

from functools import partial
from random import Random

import numpy as np
import pytest

from localsgd import (
    Checkpoints,
    HierarchicalModelAverager,
    ModelAverager,
    every,
    outer,
    run_threads,
)
from localsgd.arrays.trees import leaves
from localsgd.operations.checkpoint.export import read_model
from support.array_zoo import batch, nested_gradients, nested_params

pytestmark = pytest.mark.main

STEPS = 11
AVERAGERS = {
    "mean": partial(ModelAverager, every(4)),
    "outer step": lambda comm: ModelAverager(every(4), comm, outer=outer.SGD(0.7, momentum=0.9)),
    "hierarchy": partial(HierarchicalModelAverager, {2: "host", 4: "world"}),
}


@pytest.mark.parametrize("method", AVERAGERS)
def test_a_checkpoint_resumes_the_job_and_exports_its_flushed_model(tmp_path, method):
    drawn = Random(method)
    stop = drawn.choice([step for step in range(1, STEPS) if step % 4])
    sizes = drawn.sample(range(2, 12), 3)

    def job(comm, folder, until):
        params = nested_params()
        bias, weight = trained = params["encoder"]["bias"], params["head"]["weight"]
        averager = AVERAGERS[method](comm=comm)
        averager.begin(trained)
        parts = {"params": params, "averager": averager}
        with Checkpoints(tmp_path / folder, parts, comm, when=every(100)) as saves:
            for step in range(saves.load() or 0, until):
                gradients = nested_gradients(params, *batch(step, comm.rank, sizes[comm.rank]))
                bias -= 0.1 * gradients["encoder"]["bias"]
                weight -= 0.1 * gradients["head"]["weight"]
                averager.record_samples(sizes[comm.rank])
                averager.average_parameters(trained)
                saves.after(step + 1)
        averager.flush(trained)
        return leaves(params)

    run = partial(run_threads, 3, job, hosts="2+1")
    flushed = run("stopped", stop)[0]
    exported = read_model(tmp_path / "stopped")
    assert [*exported.arrays, *exported.left_out] == list(flushed)
    for name, array in exported.arrays.items():
        # The means differ by the order of their sums.
        np.testing.assert_allclose(array, flushed[name], atol=1e-6)
    np.testing.assert_equal(run("stopped", STEPS), run("whole", STEPS))
