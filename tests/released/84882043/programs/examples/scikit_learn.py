"""Average a model of scikit-learn, which replaces its arrays in every step.

Run it with ``localsgd run -n 4 examples/scikit_learn.py``.
"""

import numpy as np
from sklearn.linear_model import SGDRegressor

from localsgd import ModelAverager, every, world

everyone = world()
data = np.random.default_rng(everyone.rank)


def batch():
    x = data.normal(size=(8, 3))
    return x, x @ [1.0, 2.0, 3.0] + 4.0


model = SGDRegressor(
    penalty=None, learning_rate="constant", eta0=0.05, shuffle=False, random_state=0
)
averager = ModelAverager(every(4))
for _ in range(43):
    model.partial_fit(*batch())
    averager.average_parameters([model.coef_, model.intercept_])
averager.flush([model.coef_, model.intercept_])
assert np.allclose(model.predict([[1.0, 1.0, 1.0]]), 10.0, atol=0.01)
