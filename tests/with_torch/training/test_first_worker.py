"""The optimizer state that workers get from the first one when they end local steps."""

import pytest
import torch

from localsgd import run_threads
from localsgd.torch.tuning.first_worker import copy_first_worker


class Quantized(torch.Tensor):
    """Keeps its values in an attribute, as the states of torchao do."""

    def __tensor_flatten__(self):
        return ["codes"], None


def copied(state_of, *, communicates=False):
    """The states of a shared and a private parameter on rank 1."""

    def work(comm):
        params = [torch.nn.Parameter(torch.ones(2)) for _ in range(2)]
        optimizer = torch.optim.SGD(params)
        for param in params:
            optimizer.state[param]["value"] = state_of(comm.rank + 1.0)
        copy_first_worker([optimizer], params[:1], comm, gives=True, communicates=communicates)
        return [optimizer.state[param]["value"] for param in params]

    return run_threads(2, work)[1]


@pytest.mark.parametrize("communicates", [False, True])
def test_only_the_state_of_shared_parameters_is_copied(communicates):
    assert copied(torch.tensor, communicates=communicates) == [1, 2]


def test_the_codes_of_a_quantized_state_are_copied():
    def quantized(value):
        state = torch.zeros(2).as_subclass(Quantized)
        state.codes = torch.full((2,), int(value), dtype=torch.uint8)
        return state

    assert [state.codes.tolist() for state in copied(quantized)] == [[1, 1], [2, 2]]
