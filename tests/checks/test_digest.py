"""``digest_of`` tells arrays apart that workers could have by accident."""

import numpy as np

from localsgd.checks import digest_of


def test_one_bit_or_another_order_anywhere_changes_the_digest():
    values = np.random.default_rng(0).integers(0, 256, (3 << 20) + 1, np.uint8)
    others = [np.roll(values, 1 << 20), values[::-1], values[:-1]]
    for index in (0, (1 << 20) - 1, 1 << 20, -1):
        others.append(values.copy())
        others[-1][index] ^= 1
    assert len({digest_of(it) for it in (values, values.copy(), *others)}) == 1 + len(others)
