"""Lightning's own strategy for sharded models trains workers of two ranks each."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

LIMIT_S = 600
pytestmark = pytest.mark.limit_s(LIMIT_S)

PROGRAM = """
import sys
from functools import partial

import torch
from lightning import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from localsgd.frameworks import attach
from localsgd.torch import DiLoCo, LocalSGD


class Module(LightningModule):
    def __init__(self):
        super().__init__()
        self.model = torch.nn.Linear(2, 3)

    def configure_model(self):
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "shard"))["shard"]
        fully_shard(self.model, mesh=mesh)

    def configure_optimizers(self):
        return LocalSGD(torch.optim.AdamW(self.parameters(), lr=0.1), period=3)

    def on_train_end(self):
        self.optimizers().optimizer.flush()

    def training_step(self, batch, index):
        return self.model(batch).square().mean()


class Plain(Module):
    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.1)

    def on_train_end(self):
        pass


def trained(steps, saved=None, kind=Module, callbacks=()):
    torch.manual_seed(0)
    strategy = ModelParallelStrategy(data_parallel_size=4, tensor_parallel_size=1)
    trainer = Trainer(
        accelerator="cpu",
        devices=4,
        strategy=strategy,
        max_epochs=steps // 4,
        gradient_clip_val=1.0,
        logger=False,
        enable_checkpointing=bool(callbacks),
        callbacks=[*callbacks],
        enable_progress_bar=False,
    )
    module = kind()
    if kind is Plain:
        attach(trainer, partial(DiLoCo, period=3))
    samples = torch.arange(128.0).view(64, 2) / 128
    trainer.fit(module, DataLoader(samples, 4), ckpt_path=saved)
    return trainer, module.model.weight.full_tensor().flatten().tolist()


trainer, weights = trained(4)
trainer.save_checkpoint("saved")
assert trained(4, "saved")[1] == weights != trained(8, "saved")[1]

# With attach, a checkpoint between two rounds has the mean, and resumes with each worker's shards.
mean = trained(4, kind=Plain, callbacks=[ModelCheckpoint(".", "attached")])[1]
on_disk = {"state_dict": {"model.weight": torch.empty(3, 2)}}
torch.distributed.checkpoint.load(on_disk, checkpoint_id="attached.ckpt")
assert on_disk["state_dict"]["model.weight"].flatten().tolist() == mean
weights = trained(8, "attached.ckpt", Plain)[1]
assert weights == trained(8, kind=Plain)[1] != mean
# One write: torchrun starts Python with -u, and lines of several ranks must not mix.
sys.stdout.write(f"weights {weights}\\n")
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "launch",
    [
        ["-m", "localsgd.cli", "run", "-n", "4"],
        ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "4"],
    ],
    ids=["localsgd", "torchrun"],
)
def test_workers_agree_after_training_and_resuming(launch: list[str], tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(PROGRAM)
    ended = subprocess.run(
        [sys.executable, *launch, "train.py"],
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
        cwd=tmp_path,
    )
    assert ended.returncode == 0, ended.stderr
    found = [line for line in ended.stdout.splitlines() if line.startswith("weights")]
    assert len(found) == 4 and len(set(found)) == 1
