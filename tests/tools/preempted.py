"""A training that saves after SIGTERM, and resumes if it can: preempted.py KIND STEPS

Each step takes half a second on host 1, and a fifth longer on host 0, unless UNIFORM is set.
"""

import os
import sys
import time
from pathlib import Path

import torch

RANK, (KIND, STEPS) = int(os.environ["RANK"]), sys.argv[1:]
STEP_S = 0.5 if RANK or "UNIFORM" in os.environ else 0.6
torch.manual_seed(0)
DATA = torch.randn(2000, 64)


class Paced(torch.nn.Linear):
    def __init__(self):
        super().__init__(64, 64)
        self.step = 0

    def forward(self, x):
        loss = (super().forward(x) - x).square().mean()
        print(
            f"rank {RANK} begins step {self.step + 1} at {time.monotonic()}: {loss:.4f}", flush=True
        )
        time.sleep(STEP_S)
        return {"loss": loss}


def trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Counting(TrainerCallback):
        def on_step_begin(self, args, state, control, model, **others):
            model.step = state.global_step

    arguments = TrainingArguments(
        "out", max_steps=int(STEPS), learning_rate=3e-3, enable_jit_checkpoint=True, use_cpu=True,
        ddp_backend="gloo", report_to=[], disable_tqdm=True, lr_scheduler_type="constant",
    )  # fmt: skip
    made = Trainer(Paced(), arguments, train_dataset=[{"x": x} for x in DATA], callbacks=[Counting])
    made.train(any(Path("out").glob("checkpoint-*")))


def lightning():
    from lightning import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    class Model(LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Paced()

        def training_step(self, x):
            self.net.step = self.global_step
            return self.net(x)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 3e-3)

    made = Trainer(
        max_steps=int(STEPS), accelerator="cpu", devices=1, num_nodes=2, strategy="ddp",
        callbacks=[ModelCheckpoint("out", save_on_exception=True)], enable_progress_bar=False,
    )  # fmt: skip
    saved = next(Path("out").glob("*.ckpt"), None)
    made.fit(Model(), torch.utils.data.DataLoader(DATA, 8), ckpt_path=saved)


{"trainer": trainer, "lightning": lightning}[KIND]()
