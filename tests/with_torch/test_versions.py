"""What differs between versions of torch; ``make test-versions`` runs this with the oldest."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist

import localsgd.torch as ours
from localsgd.torch.device.mean import Link
from localsgd.torch.distributed.versions import is_older
from support.torch_ranks import run_ranks


def test_versions_are_compared_by_number_and_a_preview_counts_as_its_release():
    found = [is_older(it, "2.13") for it in ("2.9.0+cu124", "2.13.0a0+git", "2.14.1", "3.0")]
    assert found == [True, False, False, False]


def test_a_link_averages_with_the_collectives_of_this_version():
    def body(rank):
        group = dist.new_group([0, 1])
        values = torch.arange(3.0) * (1 + 2 * rank)
        Link(group, rank, ours.world().topology).average([values], [1.0, 1.0])
        dist.barrier()
        group.shutdown()
        return values.tolist()

    assert run_ranks(2, body) == [[0, 2, 4]] * 2


def test_a_sharded_model_names_the_version_that_it_needs():
    def body(rank):
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        model = fully_shard(torch.nn.Linear(2, 2), mesh=init_device_mesh("cpu", (2,)))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(torch, "__version__", "2.9.0")
            with pytest.raises(RuntimeError, match="needs torch 2.13 or later, got 2.9.0"):
                ours.LocalSGD(torch.optim.SGD(model.parameters()), 2, model=model)

    run_ranks(2, body)
