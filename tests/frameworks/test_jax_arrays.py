"""The averagers of numpy arrays refer users of JAX to its adapter, which averages pytrees."""

from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import torch

from localsgd import PeriodicModelAverager, run_threads, solo
from localsgd.jax import average


def test_the_error_for_an_array_of_jax_names_the_adapter():
    with pytest.raises(TypeError, match=r"parameter 'w' must.*use localsgd\.jax"):
        PeriodicModelAverager(4, comm=solo()).average_parameters({"w": jnp.zeros(2)})


@pytest.mark.parametrize(
    "leaf_of",
    [
        lambda value: jnp.full(2, value, jnp.bfloat16),
        lambda value: jnp.full(2, (1 + 2j) * value),
        lambda value: np.arange(6, dtype=np.float32).reshape(2, 3).T * value,
        lambda value: np.array(value, np.float32),
        np.float32,
        np.float64,
        jnp.bfloat16,
        float,
        lambda value: 1j * value,
    ],
)
def test_every_kind_of_float_is_averaged(leaf_of):
    expected = leaf_of(1.0)
    for (mean,) in run_threads(2, lambda comm: average([leaf_of(2.0 * comm.rank)], comm)):
        assert np.array_equal(mean, expected)
        assert type(mean) is type(expected) or isinstance(expected, np.ndarray)


def test_integers_keys_and_settings_stay():
    def work(comm):
        counts = [comm.rank, np.int32(comm.rank), jnp.full(2, comm.rank), np.ones(2, bool)]
        settings = ["relu", jax.nn.relu, jnp.tanh, jnp.float32, 0.1, np.inf, SimpleNamespace(p=0.5)]
        leaves = [*counts, jax.random.key(comm.rank), *settings]
        assert all(new is old for new, old in zip(average(leaves, comm), leaves, strict=True))

    run_threads(3, work)


@pytest.mark.parametrize(
    "leaf",
    [SimpleNamespace(layers=[np.ones(2)]), torch.ones(2), np.array([0.5, None]), np.ones(1, "f,i")],
)
def test_floats_that_cannot_be_averaged_are_refused(leaf):
    with pytest.raises(TypeError, match=r"in tree\['stats'\]"):
        average({"stats": leaf}, solo())


def test_a_dict_with_attributes_and_a_table_of_integers_stay():
    class Config(dict):
        __getattr__ = dict.__getitem__

    class Table:
        def __array__(self, dtype=None, copy=None):
            return np.arange(3)

    leaves = [Config(layers=2), Table()]
    assert all(new is old for new, old in zip(average(leaves, solo()), leaves, strict=True))


@pytest.mark.parametrize("other", [0.5, np.float32(0.5), jnp.array(0.5), 0.5j])
def test_a_zero_on_one_worker_is_averaged_with_the_floats_of_others(other):
    def work(comm):
        return average({"sum": other if comm.rank else 0, "count": comm.rank}, comm)

    assert run_threads(2, work) == [{"sum": other / 2, "count": rank} for rank in range(2)]


def test_the_empty_gradient_of_an_integer_stays():
    def work(comm):
        params = {"w": jnp.full(2, float(comm.rank)), "count": jnp.array([3, 4])}
        gradients = jax.grad(lambda params: (params["w"] ** 2).sum(), allow_int=True)(params)
        mean = average(gradients, comm)
        return mean["w"].tolist(), mean["count"].dtype

    assert run_threads(2, work) == [([1, 1], jax.dtypes.float0)] * 2


def test_numbers_that_only_some_workers_have_get_their_mean_and_infinity_reaches_all():
    def work(comm):
        tree = {"loss": 0, "eval": None, "best": np.inf, "w": jnp.zeros(1)}
        if comm.rank:
            tree = {"loss": 0.75, "eval": comm.rank / 4, "best": 0.5, "w": jnp.full(1, 3.0)}
        return average(tree, comm)

    first, second, third = run_threads(3, work)
    assert first == {"loss": 0.5, "eval": None, "best": np.inf, "w": 2}
    assert second == third == {"loss": 0.5, "eval": 0.375, "best": np.inf, "w": 2}
