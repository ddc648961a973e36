"""Sites of ``SharedDiLoCo`` whose models are on devices."""

from __future__ import annotations

import json
from functools import partial

import pytest
import torch
from torch import nn

import localsgd.torch as ours
from localsgd.sites import REPLAY
from support.accelerator import assert_same, on_cpu, on_devices, simulated
from support.site_jobs import in_threads


def train(comm, device, store):
    model = nn.Linear(3, 2)
    model.register_buffer("level", torch.zeros(2))
    model.to(device)
    ours.adopt(model, comm, rules={"level": "mean"})
    inner = torch.optim.SGD(model.parameters(), lr=0.125)
    optimizer = ours.SharedDiLoCo(inner, store, 3, model=model, comm=comm, keep=True)
    try:
        for indices in optimizer.batches(90, 2):
            for param in model.parameters():
                param.grad = param.detach() - int(indices[0])
            model.level.add_(1)
            optimizer.step()
    except SystemExit:
        return None
    return model.state_dict()


@simulated
def test_sites_on_devices_end_equal_and_are_replayed_bit_for_bit_on_the_cpu(mode, tmp_path):
    job = partial(train, store=tmp_path / "run")
    found = in_threads(partial(on_devices, 2, job), partial(on_cpu, 1, job))
    assert_same(found[0][0], found[1][0])
    assert_same(found[0][1], found[1][0])
    for ranks in (1, 2):
        store, note = tmp_path / f"of {ranks}", tmp_path / f"note {ranks}"
        on_devices(ranks, partial(train, store=store))
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(REPLAY, json.dumps([str(store), 1, str(note)]))
            on_cpu(ranks, partial(train, store=store))
        assert int(note.read_text()) >= 2


def second_moment(comm, device, store, gradient):
    """That of a job after two steps."""
    model = nn.Linear(3, 2).to(device)
    inner = torch.optim.AdamW(model.parameters())
    with ours.SharedDiLoCo(inner, store, "auto", model=model, comm=comm) as optimizer:
        for _ in zip(range(2), optimizer.batches(90, 2), strict=False):
            for param in model.parameters():
                param.grad = torch.full_like(param, gradient)
            optimizer.step()
    return inner.state[model.weight]["exp_avg_sq"].cpu()


@simulated
def test_a_job_on_a_device_continues_with_the_moments_of_another(mode, tmp_path):
    (first,) = on_devices(1, partial(second_moment, store=tmp_path, gradient=2.0))
    (second,) = on_devices(1, partial(second_moment, store=tmp_path, gradient=0.0))
    torch.testing.assert_close(second, 0.999 * first)
