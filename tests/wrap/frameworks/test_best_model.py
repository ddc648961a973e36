"""A Trainer under ``wrap`` that loads its best model."""

from support.wrapped_jobs import Job, fixed, run_forked


def test_a_running_round_does_not_change_it_after_an_early_stop(tmp_path):
    job = Job(["best_model.py"], tmp_path, fixed(period=8, bits=2, delay=4))
    run_forked([job], wrapped=True, imports=["transformers.trainer"])
    assert [job.result(f"result-{rank}.pt") for rank in (0, 1)] == [(18, 0.0)] * 2
