"""Trainers' checkpoints on hosts with their own disks; this file is also the ranks' program."""

from __future__ import annotations

import gc
import json
import os
import shutil
import sys
from functools import partial
from pathlib import Path

import pytest

from localsgd import CheckpointError


def run(root: Path, hosts: str, situation: str) -> str:
    from support.forked import TORCH, fork_ranks, torchrun_variables

    imports = [*TORCH, "transformers.trainer", "lightning"]
    ended = fork_ranks([__file__, root, situation], torchrun_variables(hosts), imports=imports)
    said = "".join(it.stderr for it in ended)
    assert not any(it.returncode for it in ended), said
    return said


def test_a_trainer_neither_resumes_nor_deletes_another_run_on_a_second_disk(tmp_path: Path) -> None:
    assert "checkpoint-20 of another job to" in run(tmp_path, "1+1", "stale")


def test_stamped_checkpoints_of_earlier_releases_resume_as_they_did(tmp_path: Path) -> None:
    assert "continue with the model and optimizer of rank 0" not in run(tmp_path, "1+1", "released")


def test_the_disk_of_rank_0_is_enough(tmp_path: Path) -> None:
    job = partial(run, tmp_path)
    said = job("1+1", "replaced")
    assert said.count("checkpoint-20 is missing for rank 1, so all workers continue with") == 2
    assert said.count("last.ckpt is missing for rank 1, so all workers continue with") == 1
    assert not [*tmp_path.glob("1/*/checkpoint-20/**/*.[pb][ti]*")], "pickles were sent"
    assert said.count("training starts from scratch, so rank 1 has renamed") == 1
    assert len([*tmp_path.glob("*/last.ckpt.rank-1.set-aside-1")]) == 1
    assert said.count("state is missing for rank 1, so all workers continue with") == 1
    assert said.count("train_dataset differs between rank 0 and rank 1 (1024 and 1000 sam") == 1
    assert said.count("a loader differs between rank 0 and rank 1 (the same length, but") == 1
    assert said.count("differs between") == 2 and "samples per step" not in said
    said = job("1", "alone")
    assert said.count("checkpoint-30 was saved by 2 ranks, so all workers") == 2
    assert said.count("was trained with 16 samples per step, but this job has 8") == 2


def main(root: str, situation: str) -> None:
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
    if situation == "released":
        with_released_stamps(comm)
        return

    class Model(torch.nn.Linear):
        def forward(self, x, labels):
            if self.training:
                seen.append(self.weight.tolist())
            return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}

    def train(name, method, steps, resume, samples=1_024, **options):
        seen.clear()
        # The loss falls, so the first checkpoint counts as the best.
        best = {"load_best_model_at_end": True, "greater_is_better": True, "eval_strategy": "steps"}
        quiet = {"report_to": [], "disable_tqdm": True, "use_cpu": True}
        args = TrainingArguments(
            name, max_steps=steps, save_steps=10, eval_steps=10, **best, **quiet, **options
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
    if situation == "stale":

        def steps_taken(name, *how, **more):
            train(name, methods["diloco"], *how, **more)
            return len(seen)

        with_stale_disk(comm, steps_taken)
        return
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


def with_released_stamps(comm) -> None:
    from released.framework_runs import values
    from released.stamped_runs import FOLDER, RUNS

    samples = sorted(Path(__file__).parents[1].glob(f"released/*/{FOLDER}"))
    assert samples
    for sample in samples:
        results = json.loads((sample / "results.json").read_text())
        for name, train in RUNS.items():
            shutil.rmtree(name, ignore_errors=True)
            shutil.copytree(sample / str(comm.rank) / name, name)
            # Another processor may round differently.
            assert values(train(resume=True)) == pytest.approx(results[name], abs=1e-6), name
            # The stored stamp tells this run from a new one on the first disk.
            train(resume=False)
            if comm.rank:
                shutil.rmtree(name)
                shutil.copytree(sample / "1" / name, name)
            with pytest.raises(CheckpointError, match="different runs|not saved together"):
                train(resume=True)


def with_stale_disk(comm, train) -> None:
    def put_on_second_disk(source, *steps):
        for step in steps if comm.rank else ():
            shutil.rmtree(f"run/checkpoint-{step}", ignore_errors=True)
            shutil.copytree(f"{source}/checkpoint-{step}", f"run/checkpoint-{step}")

    train("other", 20, None)
    train("other", 21, True)
    train("run", 10, None)
    shutil.copytree("run", "copy")
    put_on_second_disk("other", 10, 20, 21)
    with pytest.raises(CheckpointError, match="different runs in .*0/run of rank 0 and .*1/run"):
        train("run", 40, True)
    with pytest.raises(CheckpointError, match="checkpoint-10 of rank 1 were not saved together"):
        train("run", 40, "run/checkpoint-10")
    put_on_second_disk("copy", 10)
    train("run", 30, True, save_total_limit=2)
    others = {"checkpoint-21", "set-aside-checkpoint-20"} if comm.rank else set()
    assert {*os.listdir("run")} == {"checkpoint-10", "checkpoint-30", *others}

    # The user copies the first host's folder to the second, and goes back on the first only.
    train("run", 40, True)
    if not comm.rank:
        shutil.copytree("run", "../1/run", dirs_exist_ok=True)
        shutil.rmtree("run/checkpoint-40")
    comm.barrier()
    assert train("run", 32, True) == 2

    # The second host continues as rank 0, without the first host's disk.
    disk = Path.cwd()
    if not comm.rank:
        shutil.rmtree("../1/run/checkpoint-40")
        shutil.copytree("run", "../1/run", dirs_exist_ok=True)
    comm.barrier()
    os.chdir("../1")
    train("run", 35, True)
    os.chdir(disk)
    with pytest.raises(CheckpointError, match="has continued this run to run/checkpoint-35"):
        train("run", 60, True)

    # Without stamps, as from 0.3.0. The second disk is new, and the user goes back on the first.
    train("unstamped", 10, None)
    Path("unstamped/checkpoint-10/localsgd_stamp.json").unlink()
    if comm.rank:
        shutil.rmtree("unstamped")
    train("unstamped", 12, True)
    shutil.rmtree("unstamped/checkpoint-10" if comm.rank else "unstamped/checkpoint-12")
    assert train("unstamped", 11, True) == 1

    # As if 0.4.0 had been killed after one disk had overwritten a checkpoint.
    train("mixed", 20, None)
    shutil.copytree("mixed/checkpoint-20", "first-20")
    Path("mixed/checkpoint-20/notes.txt").write_text("mine")
    train("mixed", 20, "mixed/checkpoint-10")
    assert Path("mixed/checkpoint-20/notes.txt").read_text() == "mine"
    if comm.rank:
        shutil.copytree("first-20", "mixed/checkpoint-20", dirs_exist_ok=True)
    assert train("mixed", 13, True) == 3

    if comm.rank:
        Path("taken").touch()
    with pytest.raises(CheckpointError, match="rank 1 cannot write checkpoints to .*taken/run"):
        train("taken/run", 10, None)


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
        os.rename("state", "earlier")
    assert train(2, ["state"])[1] == train(4)[1]
    # That state is from another run.
    if comm.rank:
        shutil.copytree("earlier", "state", dirs_exist_ok=True)
    with pytest.raises(CheckpointError, match="state/rank-1 of rank 1 were not saved together"):
        train(0, ["state"])

    numbered = {"automatic_checkpoint_naming": True, "total_limit": 2}
    train(3, **numbered)
    assert sorted(os.listdir("checkpoints")) == ["checkpoint_1", "checkpoint_2"]
    # As if rank 1 had been killed while it saved.
    if comm.rank:
        os.remove("checkpoints/checkpoint_2/rank-1/random_states_1.pkl")
    Path("checkpoints/checkpoint_1.tar.bz2").touch()
    accelerator, weight = train(0, [], **numbered)
    assert weight == after_two
    train(1, automatic_checkpoint_naming=True, iteration=7)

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
    fit(1, None).save_checkpoint("saved/other.ckpt")
    if comm.rank:
        os.replace("saved/other.ckpt.rank-1", "saved/last.ckpt.rank-1")
    with pytest.raises(CheckpointError, match="last.ckpt.rank-1 of rank 1 were not saved together"):
        fit(2, "saved/last.ckpt")
    with pytest.raises(CheckpointError, match="dirpath .* cannot write checkpoints"):
        fit(1, None, lightning.pytorch.callbacks.ModelCheckpoint("saved/last.ckpt/below"))
    # The same run, but the second host has continued it with another first host.
    elsewhere = fit(1, None)
    for folder in ("saved", "elsewhere"):
        elsewhere.save_checkpoint(f"{folder}/same.ckpt")
    if comm.rank:
        os.replace("elsewhere/same.ckpt.rank-1", "saved/same.ckpt.rank-1")
    with pytest.raises(CheckpointError, match="same.ckpt.rank-1 of rank 1 were not saved together"):
        fit(2, "saved/same.ckpt")
    state = {"optimizer": torch.optim.SGD(Module().parameters())}
    for name in ("saved/a", "saved/b"):
        fabric = localsgd.frameworks.attach(lightning.Fabric(accelerator="cpu"), method)
        fabric.save(name, state)
    assert fabric.load("saved/a", state) == {}
    if comm.rank:
        os.replace("saved/b.rank-1", "saved/a.rank-1")
    with pytest.raises(CheckpointError, match="a.rank-1 of rank 1 were not saved together"):
        fabric.load("saved/a", state)
    if comm.rank:
        shutil.rmtree("saved")
    assert fit(2, "saved/last.ckpt").global_step == 10
    assert len(seen) == 5 and seen[0] == weight
    # ModelCheckpoint gives all ranks the absolute path of rank 0.
    lightning_checkpoints._exists = os.path.exists
    Path("last.ckpt.rank-1").touch()
    fit(0, "last", lightning.pytorch.callbacks.ModelCheckpoint(".", save_last=True))


if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parents[1]))
    main(*sys.argv[1:])
