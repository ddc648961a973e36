"""In Triton's interpreter, the kernels have numpy's bits, and move few bytes."""

import numpy as np
import pytest
import torch

from localsgd.comm.codecs.levels import Levels
from localsgd.torch.gradients.device_codec import compare_with_numpy
from support.accelerator import SIM, device_of
from support.interpreted_kernels import COUNTS, kernels


def hard_matrices(hosts, shape, dtype):
    """A tile of each kind for each host."""
    random = np.random.default_rng(hosts)
    normal = random.standard_normal((hosts, *shape))
    rows = np.exp(3 * random.standard_normal((shape[0], 1)))
    columns = np.exp(3 * random.standard_normal(shape[1]))
    broken = normal.copy()
    broken[0, 1, 2] = np.nan
    broken[-1, -1, -1] = -np.inf
    limits = torch.finfo(torch.float32 if dtype == torch.float64 else dtype)
    kinds = [normal, normal**5, normal * rows * columns / 1e4, normal * (normal > 1), normal * 0]
    kinds += [broken, normal * limits.tiny, normal * (limits.max / 8)]
    return torch.from_numpy(np.stack(kinds, 1)).to(dtype)


@pytest.mark.parametrize(
    ("bits", "dtype", "shape", "shares"),
    [
        (4, torch.float32, (4, 515), {0: 1 / 3, 1: 1 / 3, 2: 1 / 3}),
        (2, torch.float32, (9, 259), {0: 0.5, 1: 0.5}),
        (4, torch.bfloat16, (131, 4), {0: 0.5, 1: 0.5}),
        (2, torch.bfloat16, (33, 31), {0: 0.1, 1: 0.2, 2: 0.3, 3: 0.4}),
        (4, torch.float16, (32, 32), {1: 0.3, 3: 0.7}),
        (2, torch.float16, (70, 5), {0: 0.3, 1: 0.3, 2: 0.4}),
        (2, torch.float64, (4, 4), {1: 1.0}),
    ],
)
def test_records_and_means_are_those_of_numpy(bits, dtype, shape, shares):
    matrices = hard_matrices(max(shares) + 1, shape, dtype)
    compare_with_numpy(kernels, Levels(bits), matrices, shares, device_of(0))


@pytest.mark.parametrize("shape", [(16, 512), (512, 16)])
@pytest.mark.parametrize("bits", [4, 2])
def test_a_stack_takes_4_launches_at_most_32_bytes_per_value_and_little_memory(shape, bits):
    codec = Levels(bits)
    device = device_of(0)
    tiles = [torch.randn(shape).to(device) for _ in range(3)]
    values = sum(map(torch.numel, tiles))
    records = torch.zeros(2, 3 * codec.record_bytes(*shape), dtype=torch.uint8, device=device)
    COUNTS.clear()
    with SIM.counting() as used:
        kernels.encode(codec, tiles, records[0])
        kernels.decode_sum(codec, records, {0: 0.5, 1: 0.5}, tiles)
    assert (COUNTS["launches"], used["kernels"], used["to_host"], used["pageable"]) == (4, 0, 0, 0)
    # Each value is read four times, and written once.
    assert 20 < COUNTS["bytes"] / values <= 32
    assert used["peak"] < values


def test_tables_are_uploaded_once():
    tiles = [torch.ones(4, 4, device=device_of(0))]
    records = tiles[0].new_zeros((1, 16), dtype=torch.uint8)
    for _ in range(2):
        with SIM.counting() as used:
            kernels.decode_sum(Levels(2), records, {0: 1.0}, tiles)
    assert used["copies"] == 0
