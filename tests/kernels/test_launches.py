"""Counts the launches of a step in 2 bits with two hosts, on tensors without memory.

Each operation of torch that is no view counts as one, and so does each copy to or from the host.
Tables of addresses are cached after the first step. ``pytest -s`` prints the numbers.
"""

from collections import Counter
from contextlib import nullcontext
from math import prod
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from localsgd.comm.codecs.levels import Levels
from localsgd.core.options.gradient_pieces import layouts_of
from localsgd.torch.gradients import on_device
from support.interpreted_kernels import kernels

GPT2_NORM = [(768,), (768,)]
GPT2_ATTENTION = [*GPT2_NORM, (768, 2304), (2304,), (768, 768), (768,)]
GPT2_MLP = [*GPT2_NORM, (768, 3072), (3072,), (3072, 768), (768,)]
GPT2 = [(50257, 768), (1024, 768), *(GPT2_ATTENTION + GPT2_MLP) * 12, *GPT2_NORM]
LLAMA_ATTENTION = [(2048,), (2048, 2048), (512, 2048), (512, 2048), (2048, 2048)]
LLAMA_MLP = [(2048,), (8192, 2048), (8192, 2048), (2048, 8192)]
LLAMA = [(128256, 2048), *(LLAMA_ATTENTION + LLAMA_MLP) * 16, (2048,)]
ADAPTED = [(4096, 4096)] * 4 + [(4096, 11008)] * 2 + [(11008, 4096)]
LORA = [shape for inputs, outputs in ADAPTED * 32 for shape in ((16, inputs), (outputs, 16))]


class Counting(TorchDispatchMode):
    def __init__(self, counts):
        super().__init__()
        self.counts = counts

    def __torch_dispatch__(self, function, types, arguments=(), options=None):
        self.counts["kernels"] += not (function.is_view or "empty" in str(function))
        return function(*arguments, **(options or {}))


def buckets_of(shapes, itemsize):
    """As DDP makes them."""
    bucket = []
    limit = 1 << 20
    for shape in reversed(shapes):
        bucket.append(shape)
        if itemsize * sum(map(prod, bucket)) >= limit:
            yield tuple(bucket)
            bucket = []
            limit = 25 << 20
    yield tuple(bucket)


@pytest.mark.parametrize(
    ("name", "shapes", "dtype"),
    [
        ("GPT-2", GPT2, torch.float32),
        ("Llama", LLAMA, torch.bfloat16),
        ("LoRA", LORA, torch.float32),
    ],
)
def test_a_step_takes_at_most_8_kernels_per_stack_and_3000_in_all(name, shapes, dtype, monkeypatch):
    counts = Counter()

    def download(pairs):
        return SimpleNamespace(wait=lambda: counts.update(copies=1))

    def upload(values, devices):
        counts.update(copies=1)
        return [torch.empty_like(values[0], device="meta")]

    monkeypatch.setattr(on_device, "Download", download)
    monkeypatch.setattr(on_device, "to_device", upload)
    monkeypatch.setattr(on_device, "device_codec", lambda *_: kernels)
    monkeypatch.setattr(on_device, "has_float64", lambda _: True)
    monkeypatch.setattr(kernels, "_launch", lambda *_: counts.update(kernels=1))
    monkeypatch.setattr(kernels, "_table", lambda *_: None)
    stream = SimpleNamespace(synchronize=lambda: None)
    ready = SimpleNamespace(device="meta", codec_stream=lambda: nullcontext(stream))
    for bucket in buckets_of(shapes, dtype.itemsize):
        gradients = [torch.empty(shape, dtype=dtype, device="meta") for shape in bucket]
        for layout in layouts_of(Levels(2), bucket, dtype.itemsize):
            piece = on_device._DevicePiece(gradients, ready, Levels(2), layout, {0: 0.5, 1: 0.5})
            messages = np.empty((2, layout.nbytes), np.uint8)
            before = counts["kernels"]
            with Counting(counts):
                piece.write(messages[0])
                piece.read(messages)
            assert 4 <= (counts["kernels"] - before) / len(layout.stacks) <= 8
    print(f"\n{name}: {counts['kernels']} kernels and {counts['copies']} copies")
    assert counts.total() <= 3000
