"""Signals and exceptions that find the workers at different steps, between two rounds."""

from __future__ import annotations

import signal
import threading
import time
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.trainer.connectors import signal_connector
from lightning.pytorch.utilities.exceptions import SIGTERMException
from torch.utils.data import DataLoader
from transformers import TrainerCallback

from frameworks.small import Model, Samples, alike, digest, shared_folder
from frameworks.trainers import sentences, trainer
from localsgd.frameworks import attach, stopping
from localsgd.frameworks.lightning import LocalSGDStrategy
from localsgd.frameworks.transformers import LocalSGDTrainer
from localsgd.torch import AutoSGD, DiLoCo

pytestmark = pytest.mark.filterwarnings("ignore")

DILOCO = partial(DiLoCo, period=5)
WAYS = ["attach", "class"]


def wait_for(path):
    end_s = time.monotonic() + 100
    while not path.exists():
        assert time.monotonic() < end_s, f"no rank has written {path.name}"
        time.sleep(0.01)


def uneven(comm, folder, send):
    """A hook for each step: the last rank is signaled in step 6, while rank 0 is in step 8.

    The others wait for the signaled rank to catch up, so the job can only stop after step 8.
    """

    def hook(step):
        if comm.rank == comm.size - 1 and step == 6:
            wait_for(folder / "ahead")
            send()
        elif comm.rank == comm.size - 1 and step == 8:
            (folder / "caught up").touch()
        elif step == 8:
            if comm.rank == 0:
                (folder / "ahead").touch()
            wait_for(folder / "caught up")

    return hook


class InStep(TrainerCallback):
    def __init__(self, hook):
        self.hook = hook

    def on_step_begin(self, args, state, control, **others):
        self.hook(state.global_step + 1)


@pytest.mark.parametrize("way", WAYS)
def test_sigterm_leaves_one_checkpoint_of_transformers_that_resumes_exactly(comm, way):
    if not hasattr(trainer(shared_folder(comm)).args, "enable_jit_checkpoint"):
        pytest.skip("transformers 4 does not save on a signal")

    def made(folder, **changed):
        kind = partial(LocalSGDTrainer, averaging=DILOCO) if way == "class" else None
        options = {"max_steps": 12, "logging_steps": 5, "data": sentences(200), **changed}
        return (
            trainer(folder, kind=kind, **options)
            if kind
            else attach(trainer(folder, **options), DILOCO)
        )

    def send():
        signal.raise_signal(signal.SIGTERM)
        for timer in threading.enumerate():
            if isinstance(timer, threading.Timer) and timer.interval == 0:
                timer.join()

    whole, folder = made(shared_folder(comm)), shared_folder(comm)
    whole.train()
    first = made(folder, enable_jit_checkpoint=True)
    for callback in first.callback_handler.callbacks:
        if hasattr(callback, "jit_manager"):
            callback.jit_manager.kill_wait = 0
    first.add_callback(InStep(uneven(comm, folder, send)))
    first.train()
    assert [path.name for path in folder.glob("checkpoint-*")] == ["checkpoint-8"]
    resumed = made(folder)
    resumed.train(resume_from_checkpoint=True)
    assert digest(resumed.model.state_dict()) == digest(whole.model.state_dict())


class Module(LightningModule):
    def __init__(self, hook=lambda step: None):
        super().__init__()
        torch.manual_seed(0)
        self.model, self.hook, self.steps = Model(), hook, []
        self.batch = Samples()[torch.distributed.get_rank()]

    def training_step(self, batch, index):
        self.steps.append(self.global_step + 1)
        self.hook(self.global_step + 1)
        # Lightning does not save the position in the data.
        return self.model(**self.batch)["loss"] * self.steps[-1]

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


def fit(module, folder, way="attach", callbacks=(), averaging=DILOCO, **options):
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    made = Trainer(
        max_steps=12,
        accelerator="cpu",
        default_root_dir=folder,
        strategy=LocalSGDStrategy(averaging) if way == "class" else "auto",
        callbacks=[*callbacks],
        enable_checkpointing=bool(callbacks),
        **quiet,
    )
    (made if way == "class" else attach(made, averaging)).fit(
        module, DataLoader(range(99)), **options
    )
    return module


def saving(folder):
    return [ModelCheckpoint(folder, "{step}", save_on_exception=True)]


def result_of(comm):
    return digest(fit(Module(), shared_folder(comm)).state_dict())


@pytest.mark.parametrize("way", WAYS)
def test_slurm_requeues_lightning_once_and_the_job_resumes_exactly(comm, way, monkeypatch):
    wanted, folder, commands = result_of(comm), shared_folder(comm), []
    # The test under a real Slurm has the real scontrol.
    monkeypatch.setattr(signal_connector, "call", lambda words: commands.append(words) or 0)
    monkeypatch.delenv("TORCHELASTIC_RUN_ID", raising=False)
    monkeypatch.setattr("localsgd.frameworks.lightning_hooks.connect", lambda: comm)
    monkeypatch.setattr("localsgd.frameworks.lightning.connect", lambda: comm)
    job = {"NTASKS": comm.size, "NTASKS_PER_NODE": comm.size, "JOB_NAME": "a", "JOB_ID": 7}
    for name, value in {**job, "PROCID": comm.rank, "LOCALID": comm.rank, "NODEID": 0}.items():
        monkeypatch.setenv(f"SLURM_{name}", str(value))
    fit(Module(uneven(comm, folder, partial(signal.raise_signal, signal.SIGUSR1))), folder, way)
    assert commands == [["scontrol", "requeue", "7"]] * (comm.rank == 0)
    resumed = fit(Module(), folder, way)
    assert resumed.steps == [9, 10, 11, 12] and digest(resumed.state_dict()) == wanted


def test_sigterm_leaves_one_checkpoint_of_lightning_that_resumes_exactly(comm):
    wanted, folder = result_of(comm), shared_folder(comm)
    hook = uneven(comm, folder, partial(signal.raise_signal, signal.SIGTERM))
    with pytest.raises(SIGTERMException):
        fit(Module(hook), folder, "class", saving(folder))
    assert [path.name for path in folder.glob("*.ckpt")] == ["step=8.ckpt"]
    assert digest(fit(Module(), folder, ckpt_path=folder / "step=8.ckpt").state_dict()) == wanted


def failing_in(failing_step):
    def hook(step):
        if step == failing_step:
            raise MemoryError

    return Module(hook)


def test_an_exception_of_all_ranks_in_one_step_loses_nothing(comm, monkeypatch):
    monkeypatch.setattr(stopping, "_FAILING_S", 100)
    wanted, folder = result_of(comm), shared_folder(comm)
    with pytest.raises(MemoryError):
        fit(failing_in(8), folder, callbacks=saving(folder))
    assert digest(fit(Module(), folder, ckpt_path=folder / "step=7.ckpt").state_dict()) == wanted


def test_after_exceptions_in_different_steps_all_resume_from_one_worker(comm, monkeypatch):
    monkeypatch.setattr(stopping, "_FAILING_S", 100)
    folder = shared_folder(comm)
    with pytest.raises(MemoryError):
        fit(failing_in(7 + comm.rank), folder, callbacks=saving(folder))
    assert [path.name for path in folder.glob("*.ckpt*")] == ["step=6.ckpt"]
    resumed = fit(Module(), folder, ckpt_path=folder / "step=6.ckpt")
    assert resumed.steps == [*range(7, 13)] and alike(comm, resumed)


def test_a_checkpoint_after_an_exception_has_the_programs_rate_and_betas(comm, monkeypatch):
    monkeypatch.setattr(stopping, "_FAILING_S", 100)
    settings = {0: {"period": 8, "outer_momentum": 0.75, "lr_factor": 0.45, "beta1": 0.5}}
    folder, averaging = shared_folder(comm), partial(AutoSGD, settings=settings)
    with pytest.raises(MemoryError):
        fit(failing_in(4), folder, callbacks=saving(folder), averaging=averaging)
    (group,) = torch.load(folder / "step=3.ckpt")["optimizer_states"][0]["param_groups"]
    assert (group["lr"], group["betas"][0]) == (0.01, 0.9)
