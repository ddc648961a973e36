"""The choice never rounds the gradients of L-BFGS."""

import pytest
import torch
from torch import nn

from localsgd.simulate import simulate
from localsgd.torch import AutoSGD


@pytest.mark.main
@pytest.mark.parametrize(("kind", "bits"), [(torch.optim.SGD, 2), (torch.optim.LBFGS, None)])
def test_a_slow_link_rounds_gradients_except_for_lbfgs(kind, bits):
    def work(comm):
        model = nn.Linear(64, 64)
        optimizer = AutoSGD(
            kind(model.parameters(), 0.01), model=model, comm=comm, synchronous=True
        )

        def closure():
            optimizer.zero_grad()
            model(torch.ones(64)).sum().backward()
            return 0.0

        for _ in range(20):
            optimizer.step(closure)
        return optimizer.setting.bits, "bits" in optimizer.line

    run = simulate(work, workers=2, network="wan=10kbit/s,1ms", step_time_s=1)
    assert run.results[0] == (bits, bits is not None)
