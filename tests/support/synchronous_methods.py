"""The interfaces of numpy and JAX with synchronous steps, for the models of ``array_zoo.py``."""

from functools import partial

import localsgd

STEPS = 6
WARMUP = STEPS + 2
LAYOUTS = ["1", "1+1", "2", "2+1", "2+2"]


def requested_classes(inner):
    averager = localsgd.PeriodicModelAverager(4, WARMUP)
    return localsgd.PostLocalSGDOptimizer(inner, averager)


METHODS = {
    "requested classes": requested_classes,
    "AutoSGD": partial(localsgd.AutoSGD, settings={}),
    "StreamingDiLoCo": partial(
        localsgd.StreamingDiLoCo, period=4, fragments=2, warmup_steps=WARMUP
    ),
    **{
        name: partial(getattr(localsgd, name), period=4, warmup_steps=WARMUP)
        for name in ("LocalSGD", "DiLoCo", "OverlappedSGD", "EASGD")
    },
}


def batch_sizes(layout):
    """Equal ones and unequal ones."""
    count = sum(map(int, layout.split("+")))
    return [8] * count, [4 + 5 * rank for rank in range(count)]
