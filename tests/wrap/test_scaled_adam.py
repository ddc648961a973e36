"""``wrap`` has safeguards, so it scales Adam on two hosts even where numpy does not."""

import pytest

from support.wrapped_jobs import SLOW_LINK, Job, run_forked

# The rehearsal's own link needs a delay of 2, and a real link would depend on the machine's load.
PROGRAM = """
import torch
from localsgd.tuning import reviews as chooser, forecast as rule

chooser.slow_link = lambda trainee: rule.Costs(1, 10, compressed_s=0.1, latency_s=0.1)
torch.distributed.init_process_group("gloo")
layer = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(layer.weight)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.Adam(model.parameters(), lr=1.0)
model(torch.ones(1)).backward()
optimizer.step()
torch.save(layer.weight.item(), f"weight-{torch.distributed.get_rank()}.pt")
"""


@pytest.mark.long
@pytest.mark.ci
def test_adam_takes_shorter_steps_at_a_delay_of_1(tmp_path):
    """Its first step is as long as its learning rate."""
    program = tmp_path / "train.py"
    program.write_text(PROGRAM)
    job = Job([str(program)], tmp_path, SLOW_LINK)
    run_forked([job], wrapped=True)
    assert job.result("weight-0.pt") == pytest.approx(-0.421)
