"""On the CPU, steps without a write take a short path, which must not change any finding."""

import math

import pytest
import torch

from localsgd.torch.inspection import sampling
from localsgd.tuning import writes

WRITES = {
    "clamp": lambda weights: weights.clamp_(-1, 1),
    "tiny decay": lambda weights: weights.mul_(1 - 1e-6),
    "decay": lambda weights: weights.mul_(0.98),
    "normalization": lambda weights: weights.div_(weights.std()),
    "noise": lambda weights: weights.add_(torch.randn_like(weights), alpha=0.01),
    "reset": lambda weights: weights.normal_(),
    "pruning": lambda weights: weights.mul_(weights.abs() > 0.5),
    "infinity": lambda weights: weights.fill_(math.inf),
    "NaN": lambda weights: weights.fill_(math.nan),
}
WRITTEN_STEPS = {3, 4, 5, 10, 15, 20, 60, 61, 70}


def findings(write):
    torch.manual_seed(0)
    tensors = [torch.randn(16, 16), torch.randn(5)]
    watch = sampling.watch_writes(sampling.Sampler(tensors), lambda: tensors, [False, False])
    alarms = []
    for step in range(80):
        if step in WRITTEN_STEPS:
            write(tensors[0])
        alarms.append(bool(watch.before_step(step, period=4)))
        for tensor in tensors:
            tensor.add_(torch.randn_like(tensor), alpha=0.01)
        watch.after_step()
    return alarms, repr(watch.history.save(["matrix", "bias"]))


@pytest.mark.parametrize("name", WRITES)
def test_alarms_and_history_are_those_of_a_device(name, monkeypatch):
    on_cpu = findings(WRITES[name])
    monkeypatch.setattr(sampling, "is_readable", lambda tensor: False)
    monkeypatch.setattr(writes, "_MOST_UNMEASURED", 1)
    assert on_cpu == findings(WRITES[name])


def test_a_loaded_habit_fades_in_steps_without_a_write():
    tensors = [torch.ones(4)]
    watch = sampling.watch_writes(sampling.Sampler(tensors), lambda: tensors, [False])
    watch.history.load(["bias"], {"recent": 4.0})
    assert watch.before_step(0, period=4) is None
    assert watch.history.save(["bias"])["recent"] == 4 - 4 / 256


def unaligned(count):
    return torch.frombuffer(bytearray(4 * count + 1), dtype=torch.float32, offset=1).normal_()


@pytest.mark.parametrize("make", [torch.randn, unaligned, lambda count: torch.randn(count).half()])
def test_the_fast_sample_follows_tensors_that_get_other_memory(make):
    torch.manual_seed(0)
    # The allocator maps the large tensor far from the small ones.
    tensors = [torch.randn(1), torch.randn(4000, 3000).T, torch.randn(100)[7:70], torch.randn(65)]
    sampler = sampling.Sampler(tensors)
    assert torch.equal(sampler.of_weights(tensors), sampler(tensors))
    tensors[3].data = make(65)
    assert torch.equal(sampler.of_weights(tensors), sampler(tensors))
