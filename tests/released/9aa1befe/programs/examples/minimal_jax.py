"""Learn three weights with optax and AutoSGD.

Run it with ``localsgd run -n 4 examples/minimal_jax.py``.
"""

import jax.numpy as jnp
import numpy as np
import optax

from localsgd import AutoSGD, world
from localsgd.jax import Optax


def loss(params, x, y):
    return ((x @ params["w"] - y) ** 2).mean()


model = Optax({"w": jnp.zeros(3)}, optax.sgd(optax.cosine_decay_schedule(0.2, 256)), loss)
training = AutoSGD(model)
data = np.random.default_rng(world().rank)  # each worker draws different data
for _ in range(256):
    x = data.normal(size=(32, 3)).astype(np.float32)
    y = x @ np.float32([1, 2, 3])
    model.add_gradient(x, y)  # returns the loss; call it again to accumulate
    training.step()
training.flush()
assert np.allclose(model.params["w"], [1, 2, 3], atol=0.05)
