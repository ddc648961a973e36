"""Trainers' checkpoints on hosts with their own disks; this file is also the ranks' program."""

from __future__ import annotations

import os
import shutil
import sys
from functools import partial
from pathlib import Path


def test_the_disk_of_rank_0_is_enough(tmp_path: Path) -> None:
    from cli.jobs import run

    def job(layout: str, *arguments: str) -> str:
        ranks = str(layout.count("+") + 1)
        ended = run("run", "-n", ranks, "--layout", layout, __file__, str(tmp_path), *arguments)
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stderr

    said = job("1+1", "replaced")
    assert said.count("checkpoint-20 is missing for rank 1, so all workers continue with") == 2
    assert said.count("last.ckpt is missing for rank 1, so all workers continue with") == 1
    assert not [*tmp_path.glob("1/*/checkpoint-20/**/*.[pb][ti]*")], "pickles were sent"
    assert job("1", "alone").count("checkpoint-30 was saved by 2 ranks, so all workers") == 2


def main(root: str, situation: str) -> None:
    import torch
    from safetensors.torch import load_file
    from transformers import Trainer, TrainingArguments

    import localsgd.frameworks
    from localsgd.torch import AutoSGD, DiLoCo

    comm, seen = localsgd.frameworks.connect(), []
    (disk := Path(root, str(comm.rank))).mkdir(exist_ok=True)
    os.chdir(disk)

    class Model(torch.nn.Linear):
        def forward(self, x, labels):
            if self.training:
                seen.append(self.weight.tolist())
            return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}

    def train(name, method, steps, resume):
        seen.clear()
        # The loss falls, so the first checkpoint counts as the best.
        best = {"load_best_model_at_end": True, "greater_is_better": True, "eval_strategy": "steps"}
        quiet = {"report_to": [], "disable_tqdm": True, "use_cpu": True}
        args = TrainingArguments(
            name, max_steps=steps, save_steps=10, eval_steps=10, **best, **quiet
        )
        data, model = [{"x": torch.ones(2), "labels": 9.0}] * 1_024, Model(2, 1)
        trainer = Trainer(model, args, train_dataset=data, eval_dataset=data[:16])
        localsgd.frameworks.attach(trainer, method)
        trainer.train(resume_from_checkpoint=resume)
        return model.weight.tolist()

    def saved(name, step):
        path = f"{name}/checkpoint-{step}/model.safetensors"
        return comm.collect(None if comm.rank else load_file(path)["weight"].tolist())[0]

    methods = {
        "auto": partial(AutoSGD, settings={0: {"period": 4, "bits": 8}}),
        "diloco": partial(DiLoCo, period=4),
    }
    for name, method in methods.items():
        step = 20 if situation == "replaced" else 30
        if situation == "replaced":
            train(name, method, step, None)
            if comm.rank:
                shutil.rmtree(name)
        last = train(name, method, step + 10, True)
        assert len(seen) == 10 and seen[0] == saved(name, step), (name, seen)
        assert last == saved(name, 10), name
    if situation == "replaced":
        with_lightning(comm, methods["diloco"])


def with_lightning(comm, method) -> None:
    import lightning
    import torch

    import localsgd.frameworks
    from localsgd.frameworks import lightning_checkpoints

    # Ranks also look under the absolute path that rank 0 has.
    lightning_checkpoints._exists = lambda it: it.startswith(os.getcwd()) and Path(it).exists()
    seen = []

    class Module(lightning.LightningModule):
        def __init__(self, folder=Path("data")):
            super().__init__()
            self.save_hyperparameters()
            self.layer = torch.nn.Linear(2, 1)

        def training_step(self, batch, index):
            seen.append(self.layer.weight.tolist())
            return (self.layer(batch) - 9).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), lr=0.1)

    def fit(epochs, resume):
        seen.clear()
        quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
        trainer = lightning.Trainer(max_epochs=epochs, accelerator="cpu", **quiet)
        localsgd.frameworks.attach(trainer, method)
        loader = torch.utils.data.DataLoader(torch.ones(20, 2), batch_size=2)
        trainer.fit(Module(), loader, ckpt_path=resume, weights_only=False)
        return trainer

    trainer = fit(1, None)
    trainer.save_checkpoint("saved/last.ckpt")
    weight = trainer.lightning_module.layer.weight.tolist()
    if comm.rank:
        shutil.rmtree("saved")
    assert fit(2, "saved/last.ckpt").global_step == 10
    assert len(seen) == 5 and seen[0] == weight


if __name__ == "__main__":
    main(*sys.argv[1:])
