"""What the frameworks' methods gather and reduce, without the frameworks."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from localsgd import Communicator, MismatchError, run_threads
from localsgd.frameworks.tensors import gathered, reduced

pytestmark = pytest.mark.main


def test_tensors_of_other_shapes_are_gathered_as_they_are() -> None:
    """A worker may also have none, as for predictions that it has filtered."""

    def body(comm: Communicator) -> Any:
        own = [torch.tensor([[1, 2, 3]]), torch.tensor([[4], [5]]), torch.ones(0, 3).long()]
        return [tensor.tolist() for tensor in gathered(comm, own[comm.rank])]

    assert run_threads(3, body) == [[[[1, 2, 3]], [[4], [5]], []]] * 3


def test_other_dtypes_are_an_error_on_every_rank() -> None:
    def body(comm: Communicator) -> None:
        with pytest.raises(MismatchError, match=r"the dtype of gathered tensors .*int64"):
            gathered(comm, torch.tensor([]) if comm.rank else torch.tensor([1]))

    run_threads(2, body)


def test_half_precision_is_reduced_in_any_layout() -> None:
    def body(comm: Communicator) -> Any:
        own = torch.tensor([[1.0, 2.0], [3.0, 4.0]]).bfloat16().T
        return reduced(comm, own, "sum").tolist()

    assert run_threads(2, body) == [[[2.0, 6.0], [4.0, 8.0]]] * 2
