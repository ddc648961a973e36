"""Programs for DDP under ``localsgd wrap`` give on devices what they give on the CPU."""

import pytest
import torch

from accelerator import assert_same
from wrapped_jobs import SYNCHRONOUS, Job, fixed, run_forked

HABITS = [
    *("accumulation", "own_buffers", "join", "closure", "optimizers_in_turns", "second_phase"),
    *("second_wrapper", "separate_passes_of_one_optimizer"),
]


@pytest.mark.skipif(torch.accelerator.device_count() < 2, reason="needs 2 devices")
def test_habits_give_the_result_of_the_cpu(tmp_path):
    modes = [SYNCHRONOUS, fixed(period=4, bits=8, fragments=2, delay=1)]
    words = ["habits_on_devices.py", *HABITS]
    jobs = [Job(words, tmp_path / str(number), it) for number, it in enumerate(modes)]
    run_forked(jobs, wrapped=True)
    for job in jobs:
        assert_same(*job.result())
        assert "AutoSGD has replaced" in job.said and "not replaced" not in job.said
