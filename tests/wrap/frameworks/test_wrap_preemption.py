"""Trainers under ``wrap`` stop and save together, and name their collectives in each batch."""

from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint, Timer
from lightning.pytorch.trainer.connectors.logger_connector.result import _ResultMetric
from transformers import Trainer

from localsgd.wrap.remedies import remedy_for
from support.wrapped_jobs import run_signaled

IMPORTS = ["transformers.trainer", "lightning"]


def test_a_program_may_bring_its_own_jit_checkpoints(tmp_path):
    assert run_signaled(tmp_path, "own_managers", imports=IMPORTS)[0] == [[True, False]] * 2


@pytest.mark.ci
def test_a_trainer_saves_one_whole_checkpoint_after_sigterm(tmp_path):
    (slow, fast), _ = run_signaled(tmp_path, "trainer", imports=IMPORTS)
    (folder,) = (tmp_path / "out").iterdir()
    assert 7 <= slow == fast < 400 and folder.name == f"checkpoint-{slow}"
    assert torch.load(folder / "optimizer.pt")["state"][0]["step"] == slow
    assert not (folder / "checkpoint-is-incomplete.txt").exists()


@pytest.mark.parametrize("ranks", [("0", "1"), pytest.param(("1",), marks=pytest.mark.ci)])
def test_lightning_lets_hosts_drift_apart_and_saves_after_sigterm(tmp_path, ranks):
    (slow, fast), _ = run_signaled(tmp_path, "lightning", *ranks, imports=IMPORTS)
    (path,) = (tmp_path / "out").iterdir()
    assert 7 <= slow == fast == torch.load(path)["global_step"] < 400


def test_lightning_saves_and_requeues_on_slurms_signal(tmp_path):
    """Its handler saves at once, with a barrier. Adam has then taken the step."""
    run_signaled(tmp_path, "requeued", imports=IMPORTS)
    (state, *_) = torch.load(tmp_path / "hpc_ckpt_1.ckpt")["optimizer_states"]
    assert state["state"][0]["step"] >= 7
    assert (tmp_path / "requested").read_text() == "requeue 7\n"


@pytest.mark.parametrize(
    ("function", "advice"),
    [
        (Timer._check_time_remaining, "instead of max_time"),
        (ModelCheckpoint.on_train_batch_end, "no train_time_interval"),
        (_ResultMetric.update, "sync_dist=False"),
        (Trainer._maybe_log_save_evaluate, "logging_steps"),
        (Trainer.training_step, "code of transformers"),
        (run_signaled, "Call it less often"),
    ],
)
@pytest.mark.ci
def test_the_advice_fits_the_code_that_calls_a_collective(function, advice):
    frame = SimpleNamespace(f_globals=function.__globals__, f_code=function.__code__)
    assert advice in remedy_for(frame)


def test_a_trainer_that_sends_a_stream_is_told_the_option(tmp_path):
    _, job = run_signaled(tmp_path, "stream", imports=IMPORTS)
    assert job.said.count("dispatch_batches=False") == 1
