"""How many latencies a round takes between hosts, on a link where nothing else takes time."""

from __future__ import annotations

import pytest
import torch

from localsgd import MismatchError, run_threads
from localsgd.comm import Communicator
from localsgd.simulate import simulate
from localsgd.torch import DiLoCo, PeriodicModelAverager

pytestmark = pytest.mark.main


def test_a_round_of_diloco_takes_two_latencies() -> None:
    """As without torch: nobody asks whether parameters have moved."""

    def total(steps: int) -> float:
        def work(comm: Communicator) -> None:
            param = torch.nn.Parameter(torch.ones(9))
            optimizer = DiLoCo(torch.optim.SGD([param], lr=0.1), 2, process_group=comm)
            for _ in range(steps):
                param.grad = torch.ones(9)
                optimizer.step()

        network = "host=1e15bit/s,0s; wan=1e15bit/s,1s"
        return max(simulate(work, workers=2, hosts="1+1", network=network).seconds)

    assert total(22) - total(2) == pytest.approx(10 * 2, abs=0.1)


def test_a_rank_whose_parameters_alone_have_changed_is_named() -> None:
    def work(comm: Communicator) -> str:
        params = [torch.nn.Parameter(torch.ones(9)) for _ in range(2)]
        averager = PeriodicModelAverager(2, process_group=comm)
        averager.average_parameters(params)
        try:
            for _ in range(2):
                averager.average_parameters(params[comm.rank :])
        except MismatchError as error:
            return str(error)
        return ""

    for message in run_threads(2, work):
        assert "rank 1: other parameters than in the last round (collect" in message
