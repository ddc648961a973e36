"""A matrix in 4 or 2 bits: the formula, in numpy and in the compiled loops."""

import numpy as np
import pytest

from localsgd.comm.codecs import levels
from localsgd.comm.codecs.levels import Levels
from localsgd.comm.dtypes import FLOATS
from support.rounded_gradients import assert_formula, gradient_of, rounded


@pytest.fixture(params=[4, 2])
def codec(request):
    return Levels(request.param)


@pytest.fixture(autouse=True)
def in_numpy(monkeypatch):
    monkeypatch.setattr(levels, "_is_compiled", lambda matrix: False)


def sent(codec, matrix, shares=(1.0,)):
    """The record, and what it is decoded to."""
    record = np.full(codec.record_bytes(*matrix.shape), 0xFF, np.uint8)
    codec.encode(matrix, record)
    decoded = np.full_like(matrix, np.nan)
    codec.decode_sum([record] * len(shares), shares, decoded)
    return record, decoded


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


def test_the_compiled_loops_have_the_bits_of_numpy(codec, monkeypatch):
    pytest.importorskip("numba")
    matrices = [gradient_of(1, shape) for shape in ((400, 768), (33, 1001), (700, 10), (10, 9000))]
    matrices += [matrices[1] * scale for scale in (0, 1e-41, 1e-36, 1e33)]
    matrices += [np.sign(matrices[1]), matrices[2][:, :5].copy(), matrices[0].round()]
    for value in (np.nan, -np.inf, 1e30, 1e-30):
        matrices.append(gradient_of(2))
        matrices[-1][20, 3] = value
    wanted = [sent(codec, matrix, (0.3, 0.6, 0.1)) for matrix in matrices]
    monkeypatch.setattr(levels, "_is_compiled", lambda matrix: True)
    np.testing.assert_equal([sent(codec, matrix, (0.3, 0.6, 0.1)) for matrix in matrices], wanted)
