"""Kernels in C, which ``setup.py`` builds at installation.

Each has the bits of a function in numpy, which runs if there are no kernels. So the ranks of a job
may differ in having them. Only the sign and the payload of a NaN may differ, as between processors.

Callers read ``native.kernels`` in each call, so that tests can replace it.

Attributes:
    kernels: the functions of ``_kernels.pyi``, or None.
    why_missing: the reason for None.
"""

from __future__ import annotations

from ..log import log
from .loading import REMEDY, TURNED_OFF, load

kernels, why_missing = load()

# About how much longer numpy takes for a value: in a mean or a step, and in a compressed mean.
PLAIN_LOSS_S = 1e-9
CODEC_LOSS_S = 25e-9
_TOLERATED_LOSS_S = 5.0
_lost_s = 0.0


def describe() -> str:
    """Says which kernels run, and why."""
    if kernels is None:
        return f"numpy, because {why_missing}"
    return f"compiled, with vectors of {kernels.VECTOR_BITS} bits"


def count_loss(seconds: float) -> None:
    """Adds to the time that the lack of kernels has cost, and warns once when that is long.

    One rank of each host calls it.
    """
    global _lost_s
    was_tolerated = _lost_s < _TOLERATED_LOSS_S
    _lost_s += seconds
    if was_tolerated and _lost_s >= _TOLERATED_LOSS_S and why_missing != TURNED_OFF:
        log.warning(
            f"this job computes in {describe()}. The results are the same, but rounds take up to "
            f"several times as long. To build the kernels, remove that cause and {REMEDY}"
        )
