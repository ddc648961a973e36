"""Gradients in 4 and 2 bits as a formula, and gradients with something that only one rank has."""

import numpy as np


def to_bits(size, bits):
    """A positive number with so many significant bits."""
    mantissa, exponent = np.frexp(size)
    return np.ldexp(np.floor(mantissa * 2**bits + 0.5), exponent - bits)


def rounded(matrix, bits):
    matrix = matrix.astype(np.float64)
    result = np.zeros_like(matrix)
    rows = np.flatnonzero(matrix.any(axis=1))
    used = matrix.any(axis=0)
    columns = sum(abs(row[used]) / to_bits(abs(row).mean(), 8) for row in matrix[rows])
    columns = to_bits(columns / len(matrix), 3)
    for i in rows:
        y = matrix[i, used] / columns
        count, spacing = (15, 0.55) if bits == 4 else (4, 1.35) if y.all() else (3, 1.7)
        middle = (count - 1) / 2
        # In float32, whose rounding decides the ties that values in bfloat16 have.
        step = spacing * np.float32(to_bits(abs(y[y != 0]).mean(), 8))
        steps = np.float32(matrix[i, used]) * (1 / np.float32(columns)) * (1 / step)
        levels = np.rint(steps + middle).clip(0, count - 1) - middle
        result[i, used] = levels * to_bits(y @ y / (levels @ y), 8) * columns
    return result


def mean_by_hand(gradients, hosts, bits, weights=None):
    """The result for a vector or a matrix of each rank; ``hosts`` lists their ranks."""
    weights = weights or [1] * len(gradients)
    total = 0
    for ranks in hosts:
        if weight := sum(weights[rank] for rank in ranks):
            mean = sum(weights[rank] * gradients[rank].astype(float) for rank in ranks) / weight
            mean = mean.astype(gradients[0].dtype).astype(float)
            is_exact = mean.ndim == 1 or len(hosts) == 1
            total += weight * (mean if is_exact else rounded(mean, bits))
    return total / sum(weights)


def gradient_of(rank, shape=(40, 37)):
    """Of the first 8 rows, a rank has only its own. A column and one more value are always zero."""
    random = np.random.default_rng(rank)
    values = random.standard_normal(shape) * np.exp(random.standard_normal(shape[-1]))
    values[:8][np.arange(8) != rank] = 0
    if values.ndim == 2:
        values *= np.exp(random.standard_normal((len(values), 1)))
        values[:, 3] = values[9, 9] = 0
    return values.astype(np.float32)


def assert_formula(found, wanted, rtol=1e-5):
    """The formula is in float64, and the terms of hosts may cancel."""
    np.testing.assert_allclose(found, wanted, rtol=rtol, atol=1e-5)
    assert not found[wanted == 0].any()
