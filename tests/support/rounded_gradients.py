"""Gradients in 4 and 2 bits as a formula, and gradients with something that only one rank has."""

import numpy as np


def to_bits(size, bits):
    """A positive number with so many significant bits."""
    mantissa, exponent = np.frexp(size)
    return np.ldexp(np.floor(mantissa * 2**bits + 0.5), exponent - bits)


def hashed(number):
    for factor in (0x7FEB352D, 0x2C1B3C6D, 0x297A2D39):
        number = (number + 1) * factor % 2**32
        number ^= number >> 16
    return number


def noise_of(matrix):
    """From -1/2 to 1/2. It depends on every bit, so a test must know the matrix exactly."""
    mantissas = matrix.astype(np.float32).view(np.uint32) % 2**23
    seed = sum(hashed(int(row.sum()) + i) for i, row in enumerate(mantissas))
    rows, columns = (np.arange(length, dtype=np.uint64) for length in matrix.shape)
    return (np.outer(hashed(seed + rows), hashed(columns) | 1) % 2**32 / 2**32 + 0.5) % 1 - 0.5


def rounded(matrix, bits, share=1):
    noise = noise_of(matrix)
    matrix = matrix.astype(np.float64)
    result = np.zeros_like(matrix)
    rows = np.flatnonzero(matrix.any(axis=1))
    used = matrix.any(axis=0)
    sizes = to_bits(abs(matrix).mean(axis=1), 8)
    columns = to_bits(np.sqrt(1 / sizes[rows] @ matrix[rows][:, used] ** 2 / sizes.sum()), 3)
    for i in rows:
        x = matrix[i, used]
        # In float32, whose rounding decides the ties that values in bfloat16 have.
        size = np.float32(sizes[i])
        y = np.float32(x) * (1 / size) * (1 / np.float32(columns))
        mean = to_bits(abs(y[y != 0]).mean(dtype=float), 8)
        large = to_bits(np.average(abs(y), weights=x**2), 8)
        if bits == 4 or large > 5 * mean:
            factor = abs(y).max() * (1 / 7 if bits == 4 else 1)
            levels = np.rint(y / factor + noise[i, used])
        else:
            middle, spacing = (1.5, 1.35) if y.all() else (1, 1.7)
            step = spacing * np.float32(max(mean, large / 2))
            levels = np.rint(y * (1 / step) + middle).clip(0, 2 * middle) - middle
            factor = np.float32(
                np.clip(x @ x / (levels * columns @ x) / size, step / 2, 1.5 * step)
            )
        factor = np.float32(to_bits(float(factor * size), 8)) * share
        result[i, used] = np.float32(levels) * factor * np.float32(columns)
    return result


def mean_by_hand(gradients, hosts, bits, weights=None):
    """The result for a vector or a matrix of each rank; ``hosts`` lists their ranks."""
    weights = weights or [1] * len(gradients)
    terms = []
    for ranks in hosts:
        if weight := sum(weights[rank] for rank in ranks):
            # As the library computes it, since the noise depends on the last bit.
            own = {rank: np.float32(gradients[rank]) for rank in ranks if weights[rank]}
            first = own[min(own)]
            mean = first + sum(weights[rank] * (own[rank] - first) for rank in own) / weight
            mean = mean.astype(gradients[0].dtype).astype(float)
            is_exact = mean.ndim == 1 or len(hosts) == 1
            share = weight / sum(weights)
            terms.append(
                np.float32(mean) * share if is_exact else np.float32(rounded(mean, bits, share))
            )
    return sum(terms)


def mean_of_passes(gradients, are_averaged, hosts, bits):
    """For the matrices of each pass and rank: only what was added to the last mean is rounded."""
    mean = np.float32(0)
    totals = [mean] * len(gradients[0])
    for added, is_averaged in zip(gradients, are_averaged, strict=True):
        if is_averaged:
            own = [total - mean + grad for total, grad in zip(totals, added, strict=True)]
            mean = mean + mean_by_hand(own, hosts, bits)
            totals = [mean] * len(added)
        else:
            totals = [total + grad for total, grad in zip(totals, added, strict=True)]
    return mean


def gradient_of(rank, shape=(40, 37)):
    """Of the first 8 rows, a rank has only its own. A column and one more value are always zero.

    The last row has a peak. Values are multiples of 2^-14, so their sums are exact.
    """
    random = np.random.default_rng(rank)
    values = random.standard_normal(shape) * np.exp(random.standard_normal(shape[-1]))
    values[:8][np.arange(8) != rank] = 0
    if values.ndim == 2:
        values *= np.exp(random.standard_normal((len(values), 1)))
        values[-1, 5] = 100 * abs(values[-1]).max()
        values[-1] /= 300
        values[:, 3] = values[9, 9] = 0
    return np.float32(np.rint(values * 2**14) / 2**14)


def assert_counted_alike(found, batches):
    """Fits a gradient as a weighted sum of the exact means of its batches."""
    exact = np.reshape(batches, (len(batches), -1))
    weights = np.linalg.lstsq(exact.T, np.ravel(found), rcond=None)[0]
    assert abs(weights - 1).max() < 0.15, weights


def batch_of(rank, number):
    return np.random.default_rng([rank, number]).standard_normal((64, 64), np.float32)


def assert_formula(found, wanted, rtol=1e-5):
    """The formula is partly in float64, and the terms of hosts may cancel."""
    np.testing.assert_allclose(found, wanted, rtol=rtol, atol=1e-5)
    assert not found[wanted == 0].any()
