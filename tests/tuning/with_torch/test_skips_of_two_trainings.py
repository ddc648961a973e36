"""One worker discards the gradients of a pass that two ``AutoSGD`` share."""

import pytest
import torch

from localsgd import run_threads
from localsgd.torch import AutoSGD


def test_both_count_the_step():
    def work(comm):
        models = [torch.nn.Linear(2, 2), torch.nn.Linear(2, 1)]
        options = {"comm": comm, "settings": {0: {"period": 4}}}
        optimizers = [
            AutoSGD(torch.optim.SGD(it.parameters()), model=it, **options) for it in models
        ]
        for step in range(12):
            is_skipped = (step, comm.rank) == (5, 1)
            inputs = torch.full((2,), torch.nan if is_skipped else 1.0)
            models[1](models[0](inputs)).backward()
            for optimizer in [] if is_skipped else optimizers:
                optimizer.step()
            for optimizer in optimizers:
                optimizer.zero_grad()
        return [optimizer.steps for optimizer in optimizers]

    with pytest.warns(UserWarning, match="gradients were discarded"):
        assert run_threads(2, work, hosts="1+1") == [[12, 12]] * 2
