"""A matrix in 4 or 2 bits: the formula, in numpy and in the kernels."""

import numpy as np
import pytest

from localsgd.comm import native
from localsgd.comm.codecs.levels import Levels
from localsgd.comm.dtypes import FLOATS
from support.kernels import builds
from support.rounded_gradients import assert_formula, gradient_of, rounded


@pytest.fixture(params=[4, 2])
def codec(request):
    return Levels(request.param)


@pytest.fixture(autouse=True)
def in_numpy(monkeypatch):
    monkeypatch.setattr(native, "kernels", None)


def sent(codec, matrix, shares=(1.0,)):
    """The record, and what it is decoded to."""
    record = np.full(codec.record_bytes(*matrix.shape), 0xFF, np.uint8)
    codec.encode(matrix, record)
    decoded = np.full_like(matrix, np.nan)
    codec.decode_sum([record] * len(shares), shares, decoded)
    return record, decoded


def hard_matrices():
    random = np.random.default_rng(0)
    shape = height, width = 96, 128
    normal = random.standard_normal(shape)
    is_peak = np.arange(width) == random.integers(width, size=(height, 1))
    # The rows of absent tokens are tiny, and all alike.
    embedding = 1e-4 * np.outer(random.random(height), random.standard_normal(width) ** 3)
    embedding[:4] = normal[:4]
    matrices = {
        "normal": normal,
        "heavy tails": random.standard_t(2, shape),
        "a peak in each row": np.where(is_peak, 1, normal / 1000),
        "peaks in noise": np.where(is_peak, 20, normal),
        "unlike rows": normal * np.logspace(-8, 0, height)[:, None],
        "unlike columns": normal * np.logspace(-8, 0, width),
        "low rank": normal[:, :2] @ normal[:2],
        "mostly zeros": normal * (random.random(shape) < 0.03),
        "embedding": embedding,
        "thin": normal.reshape(-1, 4),
    }
    return {name: matrix.astype(np.float32) for name, matrix in matrices.items()}


def error_of(found, wanted):
    return np.linalg.norm(found - wanted) / np.linalg.norm(wanted)


def means_of_nearly_equal(codec, matrix, count):
    """The decoded mean and the true one of matrices that differ in a few last bits."""
    random = np.random.default_rng(1)
    copies = np.stack([matrix] * count)
    for copy in copies:
        copy.reshape(-1).view(f"u{copy.itemsize}")[random.choice(np.flatnonzero(matrix), 4)] ^= 1
    decoded = [sent(codec, copy)[1] for copy in copies]
    return np.mean(decoded, 0, float), copies.mean(0, float)


@pytest.mark.main
@pytest.mark.parametrize("name", hard_matrices())
def test_4_bits_have_no_bias(name):
    """The mean of 100 independent errors is a tenth of one. Factors have 8 bits."""
    for dtype in FLOATS[1:3]:
        matrix = hard_matrices()[name].astype(dtype)
        once = error_of(*means_of_nearly_equal(Levels(4), matrix, 1))
        assert error_of(*means_of_nearly_equal(Levels(4), matrix, 100)) < 0.13 * once + 2**-8


@pytest.mark.main
@pytest.mark.parametrize("name", hard_matrices())
def test_hard_matrices_keep_their_size_and_stay_near(name):
    """Levels that reach a peak are far apart for the other values, unless those are tiny."""
    # 4 levels give normal values an error of 0.37, and 3 levels one of 0.49.
    wider = {"heavy tails": (0.35, 1.5), "peaks in noise": (0.55, 2), "mostly zeros": (0.2, 0.55)}
    limits = wider.get(name, (0.2, 0.45))
    matrix = hard_matrices()[name]
    for bits, limit in zip((4, 2), limits, strict=True):
        decoded = sent(Levels(bits), matrix)[1]
        assert error_of(decoded, matrix) < limit
        assert np.vdot(decoded, matrix) / np.vdot(matrix, matrix) == pytest.approx(1, abs=0.05)


@pytest.mark.main
@pytest.mark.parametrize("peak", [10, 30, 1000])
def test_2_bits_keep_peaks_and_do_not_inflate_the_rest_of_their_rows(peak):
    matrix = hard_matrices()["normal"]
    is_peak = np.eye(*matrix.shape, dtype=bool)
    matrix[is_peak] = peak
    decoded, _ = means_of_nearly_equal(Levels(2), matrix, 20)
    for part in is_peak, ~is_peak:
        gain = decoded[part] @ matrix[part] / (matrix[part] @ matrix[part])
        assert gain == pytest.approx(1, abs=0.15)


@pytest.mark.main
def test_a_large_column_does_not_scale_the_small_ones_by_much():
    matrix = hard_matrices()["normal"]
    matrix[:, 0] *= 1000
    matrix[::2, 1] = 0
    decoded = sent(Levels(2), matrix)[1]
    gains = np.linalg.norm(decoded[:, 1:], axis=1) / np.linalg.norm(matrix[:, 1:], axis=1)
    assert gains.min() > 0.4 and gains.max() < 1 / 0.4


def test_it_is_the_formula_in_every_dtype_and_zeros_stay(codec):
    for dtype, rtol in zip(FLOATS, (2**-10, 2**-8, 1e-5, 1e-5), strict=True):
        matrix = gradient_of(0).astype(dtype)
        decoded = sent(codec, matrix)[1]
        assert_formula(decoded.astype(float), rounded(matrix, codec.bits), rtol)
        assert not decoded[matrix == 0].any()


def test_gradients_whose_squares_leave_float32_are_only_scaled(codec):
    matrix = gradient_of(0)
    for scale in (2.0**-80, 2.0**80):
        assert np.array_equal(sent(codec, matrix * scale)[1], sent(codec, matrix)[1] * scale)


def test_only_rows_with_nan_or_infinity_become_nan(codec):
    for value in (np.nan, np.inf, -np.inf):
        matrix = gradient_of(0)
        matrix[1, 3] = matrix[20, 20] = value
        assert [*np.flatnonzero(~np.isfinite(sent(codec, matrix)[1]).all(axis=1))] == [1, 20]


def test_the_kernels_have_the_bits_of_numpy(codec, monkeypatch):
    matrices = [gradient_of(1, shape) for shape in ((400, 768), (33, 1001), (700, 10), (10, 9000))]
    matrices += [matrices[1] * scale for scale in (0, 1e-41, 1e-36, 1e33)]
    matrices += [np.sign(matrices[1]), matrices[2][:, :5].copy(), matrices[0].round()]
    matrices += hard_matrices().values()
    for value in (np.nan, -np.inf, 1e30, 1e-30):
        matrices.append(gradient_of(2))
        matrices[-1][20, 3] = value
    wanted = [sent(codec, matrix, (0.3, 0.6, 0.1)) for matrix in matrices]
    for kernels in builds():
        monkeypatch.setattr(native, "kernels", kernels)
        found = [sent(codec, matrix, (0.3, 0.6, 0.1)) for matrix in matrices]
        np.testing.assert_equal(found, wanted)
