"""Average a model of scikit-learn, which replaces its arrays, by copying in both directions.

Run it with ``localsgd run -n 4 examples/scikit_learn.py``.
"""

import numpy as np
from sklearn.linear_model import SGDRegressor

from localsgd import Arena, ModelAverager, every, world

everyone = world()
data = np.random.default_rng(everyone.rank)


def batch():
    x = data.normal(size=(8, 3))
    return x, x @ [1.0, 2.0, 3.0] + 4.0


model = SGDRegressor(penalty=None, learning_rate="constant", eta0=0.05, shuffle=False)
model.partial_fit(*batch())  # creates the arrays
params = Arena({"coef_": model.coef_, "intercept_": model.intercept_}, grad=False)
averager = ModelAverager(every(4))
averager.begin(params)


def copy_to_model():
    for name, values in params.items():
        setattr(model, name, values.copy())


for _ in range(42):
    copy_to_model()
    model.partial_fit(*batch())
    for name in params:
        params[name] = getattr(model, name)  # copies into the arena
    averager.average_parameters(params)
averager.flush(params)
copy_to_model()
assert np.allclose(model.predict([[1.0, 1.0, 1.0]]), 10.0, atol=0.01)
