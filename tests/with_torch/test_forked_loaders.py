"""The workers of a ``DataLoader``, and samplers of folds, beside a model in shared memory."""

import pytest
import torch
from torch.utils.data import DataLoader, Dataset

from localsgd import run_threads
from localsgd.torch import LocalSGD, ShardSampler


class Pruning(Dataset):
    """Each sample is the sum of the weights after the loader's worker has zeroed one of them."""

    def __init__(self, model):
        self.model = model

    def __len__(self):
        return 1

    def __getitem__(self, index):
        self.model.weight.data[0, 0] = 0
        return self.model.weight.detach().sum()


def start(comm):
    model = torch.nn.Linear(3, 1, bias=False)
    torch.nn.init.ones_(model.weight)
    return model, LocalSGD(torch.optim.SGD(model.parameters(), lr=0.0), 2, comm=comm)


def step(model, optimizer):
    model(torch.ones(3)).backward()
    optimizer.step()


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_forked_worker_of_a_loader_reads_the_parameters_but_cannot_change_them():
    def work(comm):
        model, optimizer = start(comm)
        step(model, optimizer)
        return model

    model = run_threads(2, work)[0]
    loader = DataLoader(Pruning(model), num_workers=1, multiprocessing_context="fork")
    assert [batch.item() for batch in loader] == [2]
    assert model.weight.tolist() == [[1, 1, 1]]


def test_a_fold_refuses_a_sampler_of_all_workers_but_not_its_own():
    def work(comm):
        fold = comm.split(comm.rank % 2)
        model, optimizer = start(fold)
        for _ in ShardSampler(8, 2, comm=fold):
            step(model, optimizer)
        batches = iter(DataLoader(range(8), batch_sampler=ShardSampler(8, 2)))
        next(batches)
        with pytest.raises(ValueError, match="ShardSampler was made without comm="):
            step(model, optimizer)

    run_threads(4, work)
