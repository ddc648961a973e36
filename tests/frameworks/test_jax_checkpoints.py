"""A JAX model among the parts of a checkpoint brings its parameters."""

import jax.numpy as jnp
import optax
import pytest

from localsgd import Checkpoints, LocalSGD, every, run_threads
from localsgd.jax import Optax


def loss(params, target):
    return 0.5 * ((params["w"] - target) ** 2).sum()


@pytest.mark.parametrize(
    "names", [["model", "training"], ["training"], ["arena", "training"], ["arenas", "training"]]
)
def test_a_resumed_job_ends_like_an_uninterrupted_one(tmp_path, names):
    def job(comm, folder, steps):
        model = Optax({"w": jnp.zeros(3)}, optax.sgd(0.05, momentum=0.5), loss, comm)
        training = LocalSGD(model, period=4)
        parts = {"model": model, "training": training, "arena": model.arenas[0]}
        parts["arenas"] = model.arenas
        parts = {name: parts[name] for name in names}
        with Checkpoints(folder, parts, comm, when=every(6)) as saves:
            for step in range((saves.load() or 0) + 1, steps + 1):
                model.add_gradient(2.0 * comm.rank)
                training.step()
                saves.after(step)
        return model.params["w"].tolist()

    run_threads(2, job, tmp_path / "stopped", 6)
    assert run_threads(2, job, tmp_path / "stopped", 9) == run_threads(2, job, tmp_path / "a", 9)
