"""Checkpoints next to a change of the trained parameters, with a codec, whose blocks must stay."""

from copy import deepcopy
from random import Random

import pytest
import torch
from torch import nn

from localsgd import codecs, run_threads
from localsgd.torch import AutoSGD, SlowMo, StreamingDiLoCo, Survival

STEPS, NAMES = 12, "abcd"
ROUNDS = {0: {"period": 2, "bits": 4, "outer_momentum": 0.5, "delay": 1, "direct": True}}
METHODS = {
    "SlowMo": lambda inner, model, comm: SlowMo(inner, 2, compress=codecs.E3M0(), comm=comm),
    "streaming": lambda inner, model, comm: StreamingDiLoCo(
        inner, 2, fragments=1, delay=1, compress=codecs.E3M0(), model=model, comm=comm
    ),
    "AutoSGD": lambda inner, model, comm: AutoSGD(inner, model=model, comm=comm, settings=ROUNDS),
}


def draw_changes(seed):
    """By step, a parameter that is added, frozen or unfrozen; "a" is always trained."""
    random = Random(seed)
    return {step: random.choice(NAMES[1:]) for step in sorted(random.sample(range(1, 9), 4))}


def train(comm, method, changes, resumed_at=None, *, saves_first=False):
    def start():
        model = nn.ParameterDict({it: torch.ones(5, dtype=torch.float64) for it in NAMES})
        model["c"].requires_grad_(False), model["d"].requires_grad_(False)
        inner = torch.optim.SGD([model["a"], model["b"]], 0.1)
        return model, METHODS[method](inner, model, comm)

    def change(name):
        param = model[name].requires_grad_(not model[name].requires_grad)
        param.grad = None
        if all(param is not it for group in optimizer.param_groups for it in group["params"]):
            optimizer.add_param_group({"params": [param]})

    def protect(optimizer):
        return Survival(optimizer) if comm.transport.fault_tolerant else None

    model, optimizer = start()
    protect(optimizer)
    for step in range(STEPS):
        is_changed_later = step == resumed_at and saves_first
        if step in changes and not is_changed_later:
            change(changes[step])
        if step == resumed_at:
            states = deepcopy([model.state_dict(), optimizer.state_dict()])
            model, optimizer = start()
            for at, name in changes.items():
                if at < step + (not saves_first):
                    change(name)
            model.load_state_dict(states[0]), optimizer.load_state_dict(states[1])
            protect(optimizer)
        if step in changes and is_changed_later:
            change(changes[step])
        random = torch.Generator().manual_seed(3 * step + comm.rank)
        values = torch.cat([*model.values()])
        optimizer.zero_grad()
        (values + values.mean() - torch.randn(20, generator=random)).square().mean().backward()
        optimizer.step()
    return torch.cat([*model.values()]).tolist()


@pytest.mark.parametrize(
    ("method", "seed"),
    [
        pytest.param(it, seed, marks=[pytest.mark.long] * (seed != 1))
        for it in METHODS
        for seed in range(4)
    ],
)
def test_a_run_resumes_bit_for_bit_before_and_after_each_change(method, seed):
    changes = draw_changes(seed)

    def work(comm):
        wanted = train(comm, method, changes)
        return [
            (step, first)
            for step in changes
            for first in (False, True)
            if train(comm, method, changes, step, saves_first=first) != wanted
        ]

    assert run_threads(2, work, hosts="1+1", fault_tolerant=seed % 2 == 1) == [[], []], changes
