"""The sample of the weights that the safeguards take in every local step."""

from unittest.mock import patch

import pytest
import torch

from localsgd.torch.inspection.sampling import Sampler

pytestmark = pytest.mark.main


def test_rows_keep_their_order_although_only_tensors_of_one_dtype_are_concatenated():
    tensors = [
        torch.tensor([1, 2], dtype=torch.bfloat16),
        torch.arange(256.0, requires_grad=True),
        torch.tensor(3 + 4j),
        torch.tensor([[5, 6], [7, 8]], dtype=torch.bfloat16),
    ]
    with patch("torch.cat", wraps=torch.cat) as cat:
        sample = Sampler(tensors)(tensors)
    assert sample.tolist() == [[1, 2] * 32, [*range(0, 192, 3)], [3] * 64, [5, 6, 7, 8] * 16]
    assert not sample.requires_grad and not sample.is_inference()
    assert all(len({view.dtype for view in call.args[0]}) == 1 for call in cat.call_args_list)
