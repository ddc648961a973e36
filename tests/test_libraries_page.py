"""examples/scikit_learn.py is local SGD as written out."""

from __future__ import annotations

import numpy as np
import pytest

import localsgd
from support.pages import ROOT


@pytest.mark.long
def test_coefficients_and_intercept_are_both_averaged():
    """For 2 rounds and a flush; later, every worker would find the solution by itself."""
    recipe = (ROOT / "examples/scikit_learn.py").read_text().replace("everyone = world()\n", "")
    short = recipe.replace("range(43)", "range(10)").partition("assert")[0]

    def train(comm):
        names = {"everyone": comm}
        exec(short, names)
        return [*names["model"].coef_, *names["model"].intercept_]

    def fitted(weights, data):
        for x in data.normal(size=(8, 3)):
            inputs = np.append(x, 1.0)
            weights = weights - 0.05 * (inputs @ (weights - [1, 2, 3, 4])) * inputs
        return weights

    streams = [np.random.default_rng(rank) for rank in range(2)]
    mean = np.zeros(4)
    for steps in (4, 4, 2):
        workers = [mean, mean]
        for _ in range(steps):
            workers = list(map(fitted, workers, streams))
        mean = np.mean(workers, axis=0)
    first, second = localsgd.run_threads(2, train)
    assert first == second
    # scikit-learn adds in another order.
    np.testing.assert_allclose(first, mean, rtol=1e-12)
