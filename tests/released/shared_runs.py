"""A half-finished run of ``SharedDiLoCo``, as a sample of the format of its store."""

from __future__ import annotations

from pathlib import Path

import numpy as np

import localsgd
from localsgd import Arena, Buffers, SharedDiLoCo, codecs, lr, optim, solo
from localsgd.cli.sites import export_model

SAMPLES, STEPS = 160, 80


def train(comm, store, *, stop_after=None, pull=0.25):
    params = Arena({"w": np.zeros((4, 5), np.float32), "b": np.ones(3, np.float32)}, comm)
    buffers = Buffers({"mean": np.zeros(2), "count": np.array(0)}, comm=comm)
    inner, rate = optim.SGD(params, lr=0.1, momentum=0.5), lr.linear(SAMPLES, 1.0, 0.5)
    training = SharedDiLoCo(
        inner, store, 2, compress=codecs.E3M0(), buffers=buffers, rate=rate, keep=True
    )
    with training:
        # Without a shuffle, the sample does not depend on the version of numpy.
        for indices in training.batches(SAMPLES, 2, shuffle=False):
            params.grad.flat[...] = pull * params.flat
            params.grad.flat[indices % 23] -= 1
            buffers["mean"], buffers["count"] = (buffers["mean"] + indices[0]) / 2, indices[0]
            training.record_loss(1 / (1 + indices[0]))
            training.step()
            if training.steps == stop_after:
                break
    return training


def write(folder: Path) -> None:
    """Writes a run with a snapshot in its middle, and its model."""
    site, before = localsgd.sites.site, localsgd.sites.site.SNAPSHOT_EVERY
    site.SNAPSHOT_EVERY = 2
    try:
        for steps in (3, 1, 1):
            train(solo(), folder / "shared-run", stop_after=steps)
    finally:
        site.SNAPSHOT_EVERY = before
    export_model(str(folder / "shared-run"), folder / "shared-run.safetensors")
