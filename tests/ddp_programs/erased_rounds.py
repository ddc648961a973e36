"""Runs interventions under a wrap that never learns to tell SAM from skipped steps.

If the first argument is "writes", a skipped step also writes the result of its round.
"""

import sys
from contextlib import contextmanager

import interventions
import torch
import torch.distributed as dist

from localsgd.torch.tuning import safeguards, skips


@contextmanager
def writing(self):
    yield
    self.after_step()


skips._HABIT_STEPS = None
if sys.argv[1] == "writes":
    safeguards.Safeguards.deferring = writing
dist.init_process_group("gloo")
torch.save(interventions.run_all(sys.argv[2:]), f"figures-{dist.get_rank()}.pt")
dist.barrier()
