"""A finished training with PyTorch frees what it has, without ``gc.collect()``."""

from __future__ import annotations

import os

import pytest

from support.marked import long
from support.sweeping import SYNCHRONOUS, check_freed, growth_in_a_sweep
from support.tensor_program import TensorProgram


@pytest.mark.parametrize("method", [*SYNCHRONOUS[:7], *long(*SYNCHRONOUS[7:])])
def test_nothing_keeps_a_finished_training_alive(method, tmp_path):
    check_freed(TensorProgram, method, tmp_path)


@pytest.mark.long
@pytest.mark.limit_s(1800)
def test_threads_files_and_memory_do_not_grow_in_a_sweep(tmp_path):
    trials = int(os.environ.get("LOCALSGD_TRIALS", 52))
    threads, files, mappings, mebibytes = growth_in_a_sweep(TensorProgram, trials, tmp_path)
    # Those of the last trial may still be closing; a leak would add one for each trial.
    assert max(threads, files, mappings) < 10
    assert mebibytes < 1
