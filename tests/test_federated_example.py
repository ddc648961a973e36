"""The example of federated averaging is a plain loop over clients, on any number of ranks."""

import federated
import numpy as np
import pytest

from localsgd import run_threads


@pytest.mark.parametrize("ranks", [1, 4, 12])
def test_it_gives_the_model_of_a_plain_loop(ranks):
    clients, (inputs, labels) = federated.load()
    assert len(clients) == 100 and sum(len(own) for _, own in clients) == 1500
    expected = np.zeros((65, 10))
    for number in range(20):
        chosen = federated.sampled(clients, number)
        total = sum(len(own) * federated.train_client(expected, x, own) for x, own in chosen)
        expected = total / sum(len(own) for _, own in chosen)
    for weights in run_threads(ranks, federated.train, clients, 20):
        # The sums have another order.
        np.testing.assert_allclose(weights, expected, rtol=0, atol=1e-12)
    assert ((inputs @ expected).argmax(axis=1) == labels).mean() > 0.8
