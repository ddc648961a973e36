"""The averagers of numpy arrays refer users of JAX to its adapter."""

import jax.numpy as jnp
import pytest

from localsgd import PeriodicModelAverager, solo


def test_the_error_for_an_array_of_jax_names_the_adapter():
    with pytest.raises(TypeError, match=r"parameter 'w' must.*use localsgd\.jax"):
        PeriodicModelAverager(4, comm=solo()).average_parameters({"w": jnp.zeros(2)})
