"""The models of JAX in the zoo resume bit for bit, and their export is the flushed model."""

from functools import partial
from random import Random

import jax
import numpy as np
import pytest

from localsgd import Checkpoints, DiLoCo, LocalSGD, every, run_threads
from localsgd.jax import Optax, TrainStep, average
from localsgd.operations.checkpoint.export import read_model
from support import array_zoo

STEPS = 11


def nested(comm):
    params = jax.tree.map(jax.numpy.asarray, array_zoo.nested_params())
    loss = partial(array_zoo.nested_loss, xp=jax.numpy)
    return Optax(params, array_zoo.nested_transformation(), loss, comm=comm)


def flax(comm):
    state, _, train_step = array_zoo.flax_model()
    return TrainStep(state, train_step, comm)


def by_name(tree):
    paths, _ = jax.tree.flatten_with_path(tree)
    return {jax.tree_util.keystr(at, simple=True, separator="/"): np.array(it) for at, it in paths}


@pytest.mark.parametrize(
    ("make", "method"), [(make, method) for make in (nested, flax) for method in (LocalSGD, DiLoCo)]
)
def test_a_checkpoint_resumes_the_job_and_exports_its_flushed_model(tmp_path, make, method):
    stop = Random(make.__name__ + method.__name__).choice([1, 3, 6, 9])
    array_zoo.flax_model()

    def job(comm, folder, until):
        model = make(comm)
        training = method(model, period=4)
        with Checkpoints(tmp_path / folder, {"it": training}, comm, when=every(100)) as saves:
            for step in range(saves.load() or 0, until):
                training.averager.record_samples(1 + 2 * comm.rank)
                model.add_gradient(*array_zoo.batch(step, comm.rank))
                training.step()
                saves.after(step + 1)
        training.flush()
        statistics = average(model.train_state.batch_stats, comm) if make is flax else {}
        return by_name(model.params) | by_name({"batch_stats": statistics})

    flushed = run_threads(2, job, "stopped", stop)[0]
    exported = read_model(tmp_path / "stopped").arrays
    assert exported.keys() == flushed.keys()
    for name, array in exported.items():
        # The means differ by the order of their sums.
        np.testing.assert_allclose(array, flushed[name], atol=1e-6)
    np.testing.assert_equal(
        run_threads(2, job, "stopped", STEPS), run_threads(2, job, "all", STEPS)
    )
