"""Programs that read and set the attributes of torch's classes get torch's results with ours."""

import warnings
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as hooks
from torch.distributed.algorithms.model_averaging import (
    averagers,
    hierarchical_model_averager,
    utils,
)

import localsgd
import localsgd.torch as ours
from support.torch_ranks import TorchOptimizer, run_ranks

THEIRS = SimpleNamespace(
    ModelAverager=averagers.ModelAverager,
    PeriodicModelAverager=averagers.PeriodicModelAverager,
    HierarchicalModelAverager=hierarchical_model_averager.HierarchicalModelAverager,
    PostLocalSGDOptimizer=TorchOptimizer,
    PostLocalSGDState=hooks.PostLocalSGDState,
    post_localSGD_hook=hooks.post_localSGD_hook,
)


def optimizer_with(lib, averager):
    sgd = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], 0.5)
    return lib.PostLocalSGDOptimizer(sgd, averager)


def train(optimizer, steps=6):
    (param,) = optimizer.param_groups[0]["params"]
    path = []
    for _ in range(steps):
        param.grad = param.detach() - dist.get_rank() ** 2
        optimizer.step()
        path.append(param.item())
    return [*path, optimizer.averager.step]


def crossed_pairs():
    return dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])[0]


def sums_over_the_groups(lib):
    levels = lib.HierarchicalModelAverager({2: 2, 4: 4})
    groups = [lib.PeriodicModelAverager(4).process_group, levels.process_group]
    results = []
    for group in [*groups, *levels.period_process_group_dict.values()]:
        value = torch.tensor(float(dist.get_rank()))
        dist.all_reduce(value, group=group)
        results += [value.item(), dist.get_world_size(group)]
    return results


def has_its_own_averager(lib):
    class Always(lib.ModelAverager):
        def average_parameters(self, params):
            utils.average_parameters_or_parameter_groups(params, self.process_group)

    return train(optimizer_with(lib, Always()))


def prolongs_the_warm_up(lib):
    optimizer = optimizer_with(lib, lib.HierarchicalModelAverager({2: 2, 4: 4}))
    optimizer.averager.warmup_steps += 3
    return train(optimizer, 9)


def sets_another_group(lib):
    optimizer = optimizer_with(lib, lib.PeriodicModelAverager(2))
    path = train(optimizer)
    optimizer.averager.process_group = crossed_pairs()
    path += train(optimizer)
    optimizer.averager.process_group = dist.group.WORLD
    return path + train(optimizer)


def replaces_a_level(lib):
    optimizer = optimizer_with(lib, lib.HierarchicalModelAverager({2: 2, 4: 4}))
    path = train(optimizer)
    optimizer.averager.period_process_group_dict[2] = crossed_pairs()
    return path + train(optimizer)


def replaces_the_averager(lib):
    optimizer = optimizer_with(lib, lib.PeriodicModelAverager(2))
    path = train(optimizer)
    optimizer.averager = lib.PeriodicModelAverager(3)
    return path + train(optimizer)


def loads_with_other_averagers(lib):
    optimizer = optimizer_with(lib, lib.PeriodicModelAverager(2))
    path = train(optimizer, 5)
    for averager in (lib.HierarchicalModelAverager({2: 2, 4: 4}), lib.PeriodicModelAverager(3)):
        state = optimizer.state_dict()
        optimizer = optimizer_with(lib, averager)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Loaded state was saved with schedule")
            optimizer.load_state_dict(state)
        path += train(optimizer)
    return path


def changes_the_hook(lib):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
    state = lib.PostLocalSGDState(None, dist.new_subgroups(2)[0], 0)
    model.register_comm_hook(state, lib.post_localSGD_hook)
    changes = {
        "iter": 0,
        "subgroup": crossed_pairs(),
        "post_local_gradient_allreduce": False,
        "start_localSGD_iter": 9,
    }
    gradients = []
    for name, value in changes.items():
        setattr(state, name, value)
        model.zero_grad()
        model(torch.tensor([float(dist.get_rank())])).backward()
        gradients.append(model.module.weight.grad.item())
    return gradients


PROGRAMS = [
    sums_over_the_groups,
    has_its_own_averager,
    prolongs_the_warm_up,
    sets_another_group,
    replaces_a_level,
    replaces_the_averager,
    loads_with_other_averagers,
    changes_the_hook,
]


@pytest.mark.parametrize("name", [program.__name__ for program in PROGRAMS])
def test_a_program_gives_what_it_gives_with_torch(name):
    for found, wanted in run_ranks(4, lambda rank: [*map(globals()[name], (ours, THEIRS))]):
        # torch divides before it adds.
        np.testing.assert_allclose(found, wanted, rtol=1e-6)


def test_the_wrapper_for_numpy_names_that_for_torch():
    sgd = torch.optim.SGD([torch.zeros(1)])
    with pytest.raises(TypeError, match=r"torch's SGD: import this class from localsgd\.torch"):
        localsgd.PostLocalSGDOptimizer(sgd, None)
