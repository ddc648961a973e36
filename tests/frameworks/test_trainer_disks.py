"""Trainers' checkpoints on hosts with their own disks; this file is also the ranks' program."""

from __future__ import annotations

import gc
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
    assert said.count("training starts from scratch, and will overwrite") == 1
    assert said.count("state is missing for rank 1, so all workers continue with") == 1
    assert said.count("train_dataset differs between rank 0 and rank 1 (1024 and 1000 sam") == 1
    assert said.count("a loader differs between rank 0 and rank 1 (the same length, but") == 1
    assert said.count("differs between") == 2 and "samples per step" not in said
    said = job("1", "alone")
    assert said.count("checkpoint-30 was saved by 2 ranks, so all workers") == 2
    assert said.count("was trained with 16 samples per step, but this job has 8") == 2


def main(root: str, situation: str) -> None:
    import pytest
    import torch
    from safetensors.torch import load_file
    from transformers import Trainer, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    import localsgd.frameworks
    from localsgd.torch import AutoSGD, DiLoCo

    # Trainers collect garbage at each start, which would take longer than these trainings.
    gc.freeze()
    comm, seen = localsgd.frameworks.connect(), []
    (disk := Path(root, str(comm.rank))).mkdir(exist_ok=True)
    os.chdir(disk)

    class Model(torch.nn.Linear):
        def forward(self, x, labels):
            if self.training:
                seen.append(self.weight.tolist())
            return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}

    def train(name, method, steps, resume, samples=1_024):
        seen.clear()
        # The loss falls, so the first checkpoint counts as the best.
        best = {"load_best_model_at_end": True, "greater_is_better": True, "eval_strategy": "steps"}
        quiet = {"report_to": [], "disable_tqdm": True, "use_cpu": True}
        args = TrainingArguments(
            name, max_steps=steps, save_steps=10, eval_steps=10, **best, **quiet
        )
        data, model = [{"x": torch.ones(2), "labels": 9.0}] * samples, Model(2, 1)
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
        found = get_last_checkpoint(name) if os.path.isdir(name) else None
        last = train(name, method, step + 10, found if name == "diloco" else True)
        assert len(seen) == 10 and seen[0] == saved(name, step), (name, seen)
        assert last == saved(name, 10), name
    if situation == "replaced":
        # As if the job had been killed while it saved.
        train("killed", methods["diloco"], 20, None)
        if comm.rank:
            shutil.rmtree("killed/checkpoint-20")
        train(
            "killed", methods["diloco"], 12, get_last_checkpoint("killed"), 1_024 - 24 * comm.rank
        )
        assert len(seen) == 2
        if not comm.rank:
            shutil.rmtree("killed")
        with pytest.raises(FileNotFoundError, match="but checkpoint-12 on that of rank 1: move"):
            train("killed", methods["diloco"], 20, "killed/checkpoint-12" if comm.rank else None)
        with_lightning(comm, methods["diloco"])
        with_accelerate(comm, partial(AutoSGD, settings={}))


def with_accelerate(comm, method) -> None:
    import torch
    from accelerate import Accelerator
    from accelerate.utils import ProjectConfiguration
    from datasets import Dataset

    import localsgd.frameworks

    def train(steps, resume=None, **project):
        """Saves after every step; ``resume`` has the arguments of ``load_state``."""
        accelerator = Accelerator(cpu=True, project_config=ProjectConfiguration(".", **project))
        localsgd.frameworks.attach(accelerator, method)
        torch.manual_seed(0)
        optimizer = torch.optim.Adam((model := torch.nn.Linear(2, 1)).parameters(), 0.1)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        model, optimizer, scheduler = accelerator.prepare(model, optimizer, scheduler)
        if resume is not None:
            accelerator.load_state(*resume)
        for _ in range(steps):
            accelerator.backward((model(torch.ones(2) + comm.rank) - 9).square().sum())
            optimizer.step(), scheduler.step(), optimizer.zero_grad()
            accelerator.save_state(None if project else "state")
        return accelerator, model.weight.tolist()

    _, after_two = train(2)
    if comm.rank:
        shutil.rmtree("state")
    assert train(2, ["state"])[1] == train(4)[1]

    numbered = {"automatic_checkpoint_naming": True, "total_limit": 2}
    train(3, **numbered)
    assert sorted(os.listdir("checkpoints")) == ["checkpoint_1", "checkpoint_2"]
    if comm.rank:
        shutil.rmtree("checkpoints/checkpoint_2")
    accelerator, weight = train(0, [], **numbered)
    assert weight == after_two

    for texts in (["a", "b", f"/host-{comm.rank}/c"], ["a", "b", "c"][:: 1 - 2 * comm.rank]):
        accelerator.prepare(torch.utils.data.DataLoader(Dataset.from_dict({"text": texts})))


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

    def fit(epochs, resume, *callbacks):
        seen.clear()
        quiet = {"logger": False, "enable_progress_bar": False, "callbacks": [*callbacks]}
        quiet["enable_checkpointing"] = bool(callbacks)
        trainer = lightning.Trainer(max_epochs=epochs, accelerator="cpu", **quiet)
        localsgd.frameworks.attach(trainer, method)
        loader = torch.utils.data.DataLoader(torch.ones(20, 2), batch_size=2)
        trainer.fit(Module(), loader, ckpt_path=resume, weights_only=False)
        return trainer

    trainer = fit(1, None)
    trainer.save_checkpoint("saved/last.ckpt")
    weight = trainer.lightning_module.layer.weight.tolist()
    # As with ckpt_path="last": only the disk of rank 0 has a file of this name.
    assert os.path.exists("saved/last.ckpt") == (comm.rank == 0)
    assert fit(2, None if comm.rank else "saved/last.ckpt").global_step == 10 and len(seen) == 5
    if comm.rank:
        shutil.rmtree("saved")
    assert fit(2, "saved/last.ckpt").global_step == 10
    assert len(seen) == 5 and seen[0] == weight
    # ModelCheckpoint gives all ranks the absolute path of rank 0.
    lightning_checkpoints._exists = os.path.exists
    Path("last.ckpt.rank-1").touch()
    fit(0, "last", lightning.pytorch.callbacks.ModelCheckpoint(".", save_last=True))


if __name__ == "__main__":
    main(*sys.argv[1:])
