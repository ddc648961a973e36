"""The last checkpoint of a fault-tolerant training in PyTorch."""

import pytest
import torch
from safetensors.torch import load_file

from localsgd import every, run_threads
from localsgd.torch import Checkpoints, DiLoCo


@pytest.mark.parametrize("lost_before", [None, 5, 8])
def test_it_has_the_flushed_weights(tmp_path, lost_before):
    """Step 5 has a save and no round, and the flush follows step 7."""

    def work(comm):
        is_victim = comm.rank == 2
        model = torch.nn.Linear(3, 1)
        inner = torch.optim.SGD(model.parameters(), 0.1)
        optimizer = DiLoCo(inner, 4, model=model, comm=comm, fault_tolerant=True)
        parts = {"model": model, "optimizer": optimizer}
        with Checkpoints(tmp_path, parts, comm, when=every(5)) as saves:
            for step in range(1, 9):
                if is_victim and step == lost_before:
                    raise KeyError
                if step < 8:
                    model(torch.full((3,), 1.0 + comm.rank)).backward()
                    optimizer.step()
                    saves.after(step)
            optimizer.flush()
        return model.weight.tolist()

    weights, *_ = run_threads(3, work, fault_tolerant=True)
    saved = load_file(tmp_path / "step-000000007" / "rank-00000.safetensors")
    assert saved["state/model/weight"].tolist() == weights
