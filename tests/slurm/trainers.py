"""A trainer for Slurm to requeue: ``trainers.py lightning`` or ``trainers.py transformers``.

In the first attempt the workers are slow, each by another amount, and no round is near. The second
ends the training, and compares it with one that was not interrupted.
"""

from __future__ import annotations

import os
import sys
import time
from functools import partial

import torch

from localsgd.frameworks import attach, connect
from localsgd.torch import DiLoCo

STEPS, AVERAGING = 1000, partial(DiLoCo, period=900)
IS_FIRST = os.environ.get("SLURM_RESTART_COUNT", "0") == "0"


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight, self.steps = torch.nn.Parameter(torch.zeros(2)), 0

    def forward(self, target):
        self.steps += 1
        rank = torch.distributed.get_rank()
        if IS_FIRST:
            time.sleep(0.1 + 0.05 * rank)
            if self.steps == 10:
                print(f"rank {rank} trains", flush=True)
        return {"loss": (self.weight - target * (1 + rank)).square().sum()}


def with_lightning(folder):
    from lightning.pytorch import LightningModule, Trainer

    from localsgd.frameworks.lightning import LocalSGDStrategy

    class Module(LightningModule):
        def training_step(self, batch, index):
            return self.model(self.global_step % 7)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

    module = Module()
    module.model = Model()
    quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
    strategy = LocalSGDStrategy(AVERAGING)
    trainer = Trainer(max_steps=STEPS, strategy=strategy, default_root_dir=folder, **quiet)
    # Slurm signals the loader's workers, too.
    trainer.fit(module, torch.utils.data.DataLoader(range(9999), num_workers=int(IS_FIRST)))
    return module.model


def with_transformers(folder):
    from transformers import Trainer, TrainingArguments

    connect()
    options = {"report_to": "none", "disable_tqdm": True, "dataloader_num_workers": int(IS_FIRST)}
    args = TrainingArguments(folder, max_steps=STEPS, enable_jit_checkpoint=True, **options)
    args.per_device_train_batch_size, args.save_strategy = 1, "no"
    # Each tensor would need a file descriptor to reach the loader's worker through a fork server.
    data = [{"target": index % 7} for index in range(9999)]
    trainer = attach(Trainer(Model(), args, train_dataset=data), AVERAGING)
    trainer.train(resume_from_checkpoint=folder == "run" and not IS_FIRST)
    return trainer.model


if __name__ == "__main__":
    train = {"lightning": with_lightning, "transformers": with_transformers}[sys.argv[1]]
    resumed = train("run")
    if not IS_FIRST:
        is_same = torch.equal(resumed.weight, train("whole").weight)
        print(f"resumed after step {STEPS - resumed.steps}, same bits: {is_same}\n", end="")
