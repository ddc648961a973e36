"""Every sequence of trainers' saves, kills and loads; this file is also the ranks' program.

Before a save, each rank writes the number of that save and its own rank into its weights.
"""

from __future__ import annotations

import gc
import logging
import os
import sys
import warnings
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path

import pytest

pytestmark = pytest.mark.limit_s(900)


@pytest.mark.parametrize(
    ("frameworks", "depth"),
    [
        ("transformers accelerate fabric lightning", 1),
        pytest.param("transformers", 2, marks=pytest.mark.long),
        pytest.param("accelerate fabric lightning", 2, marks=pytest.mark.long),
    ],
)
def test_a_trainer_resumes_after_any_kills(tmp_path: Path, frameworks: str, depth: int) -> None:
    from support.forked import TORCH, fork_ranks, torchrun_variables

    ended = fork_ranks(
        [__file__, tmp_path, depth, *frameworks.split()],
        torchrun_variables("1+1"),
        imports=[*TORCH, "transformers.trainer", "lightning"],
        limit_s=800,
    )
    assert not any(rank.returncode for rank in ended), "".join(rank.stderr for rank in ended)
    counts = [line for line in ended[0].stdout.splitlines() if line.endswith("sequences")]
    print(*counts, sep="\n")
    assert len(counts) == len(frameworks.split())


@dataclass(frozen=True)
class Job:
    """Resumes from the newest checkpoint, the oldest or none, and saves so many steps later."""

    loads: str
    steps: int
    limit: int | None = None


NUMBERS = count(1)


def new_model():
    import torch

    return torch.nn.Linear(2, 1, bias=False)


def mark(comm, model) -> int:
    number = next(NUMBERS)
    for weight in model.parameters():
        weight.data[0, 0] = number
        weight.data[0, 1] = comm.rank
    return number


def require_one_save(comm, weight, allowed, *, is_exact: bool) -> int:
    """All ranks have their own weights of one of these saves, or else those of rank 0."""
    numbers, ranks = zip(*comm.collect(weight[0].tolist()), strict=True)
    assert len({*numbers}) == 1 and numbers[0] in allowed, (numbers, allowed)
    assert ranks == (0, 1) or (ranks == (0, 0) and not is_exact), ranks
    return int(numbers[0])


def explore(comm, depth, jobs, run, check, essence, resumed) -> int:
    from support import kills

    return kills.Sequences(comm, Path.cwd(), jobs, run, check, essence).explore(resumed, depth)


def files_of(state):
    """Stamps and weights; accelerate's other files are the same in every save."""
    suffixes = (".json", ".safetensors", ".ckpt", ".rank-0", ".rank-1")
    return frozenset(entry for entry in state.items() if entry[0].endswith(suffixes))


def with_transformers(comm, method, depth) -> int:
    """Calls only the parts of a real ``Trainer`` that save, since a training takes far longer."""
    import torch
    from transformers import Trainer, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    from localsgd.frameworks import attach
    from localsgd.frameworks.stamps import stamp_in
    from localsgd.frameworks.trainer_checkpoints import find_checkpoint
    from localsgd.frameworks.trainer_folders import is_finished, names_in, recover, step_of

    class Model(torch.nn.Linear):
        def forward(self, x):
            return {"loss": super().forward(x).sum()}

    quiet = {"report_to": [], "disable_tqdm": True, "use_cpu": True}
    args = TrainingArguments("out", max_steps=1, save_strategy="no", **quiet)
    trainer = Trainer(Model(2, 1, False), args, train_dataset=[{"x": torch.ones(2)}] * 16)
    attach(trainer, method).train()
    trainer.control.should_training_stop = False

    def run(job: Job, resumed):
        given = job.loads == "newest"
        if job.loads == "oldest":
            recover(comm, Path("out"))
            names = [name for name in names_in(Path("out")) if is_finished(Path("out", name))]
            given = f"out/{comm.collect(names)[0][0]}"
        found = find_checkpoint(comm, given, "out")
        trainer._stamp = found and stamp_in(found.folder)
        step = step_of(found.folder.name) + job.steps if found else job.steps
        # Trainer deletes by age, but by step if all were written within a second, as here.
        for age, name in enumerate(names_in(Path("out"))):
            os.utime(f"out/{name}", (10 * age, 10 * age))
        number = mark(comm, trainer.model)
        trainer.state.global_step, trainer.args.save_total_limit = step, job.limit
        trainer._save_checkpoint(trainer.model, None)
        return step, number

    def check(before, saved, has_ended):
        # The two ways to ask for the last checkpoint take turns.
        found = find_checkpoint(comm, next(NUMBERS) % 2 == 0 or get_last_checkpoint("out"), "out")
        # Trainer takes the highest step, even if it is from before the job went back.
        is_highest = saved[0] >= before[0]
        allowed = [saved] if has_ended and is_highest else [before, saved][: 1 + is_highest]
        [weight] = found.peek(comm.rank)["models"][0].values()
        number = require_one_save(comm, weight, [number for _, number in allowed], is_exact=True)
        assert (step_of(found.folder.name), number) in allowed
        return step_of(found.folder.name), number

    def essence(state):
        """Longer sequences leave out how far an unfinished checkpoint has come."""
        found = set()
        for name in state:
            if name.count("/") != 1 or ".gone-" in name:
                continue
            files = ("localsgd_stamp.json", "trainer_state.json", f"localsgd_rank_{comm.rank}.pt")
            stamp, last, own = (state.get(f"{name}/{file}") for file in files)
            if depth == 1 or last or "_replaced" in name:
                found.add((name, stamp, bool(last), bool(own)))
        return frozenset(found)

    run(Job("none", 10), None)
    last = run(Job("newest", 10), None)
    jobs = [
        Job("newest", 10, limit=1),
        Job("newest", 0, limit=1),
        Job("oldest", 10),
        Job("none", 10),
    ]
    return explore(comm, depth, jobs, run, check, essence, last)


def with_one_name(comm, depth, start) -> int:
    """Jobs that resume from one name, and overwrite it once or twice.

    Args:
        start: given whether to resume, returns the model and a function that saves.
    """

    def run(saves: int, resumed):
        model, save = start(resumed is not None)
        numbers = []
        for _ in range(saves):
            numbers.append(mark(comm, model))
            save()
        return numbers

    def check(before, saved, has_ended):
        [weight] = start(True)[0].parameters()
        allowed = saved[-1:] if has_ended else [before, *saved]
        return require_one_save(comm, weight, allowed, is_exact=has_ended)

    return explore(comm, depth, [2 if depth == 1 else 1], run, check, files_of, run(1, None)[0])


def with_accelerate(comm, method, depth) -> int:
    import torch
    from accelerate import Accelerator

    from localsgd.frameworks import attach

    def start(resumes):
        accelerator, model = attach(Accelerator(cpu=True), method), new_model()
        model, _ = accelerator.prepare(model, torch.optim.SGD(model.parameters()))
        if resumes:
            accelerator.load_state("state")
        return model, partial(accelerator.save_state, "state")

    return with_one_name(comm, depth, start)


def with_fabric(comm, method, depth) -> int:
    import torch
    from lightning import Fabric

    from localsgd.frameworks import attach

    def start(resumes):
        fabric, model = attach(Fabric(accelerator="cpu"), method), new_model()
        model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters()))
        state = {"model": model, "optimizer": optimizer}
        if resumes:
            fabric.load("state.ckpt", state)
        return model, partial(fabric.save, "state.ckpt", state)

    return with_one_name(comm, depth, start)


def with_lightning(comm, method, depth) -> int:
    import lightning
    import torch

    from localsgd.frameworks import attach, lightning_checkpoints

    # Ranks also look under the absolute path that rank 0 has.
    lightning_checkpoints._exists = lambda it: it.startswith(os.getcwd()) and Path(it).exists()

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = new_model()

        def on_train_start(self):
            self.resumed = self.layer.weight.detach().clone()

        def training_step(self, batch, index):
            return self.layer(batch).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0)

    def start(resumes):
        quiet = ("logger", "enable_progress_bar", "enable_checkpointing", "enable_model_summary")
        trainer = lightning.Trainer(
            max_epochs=next(epochs), accelerator="cpu", **dict.fromkeys(quiet, False)
        )
        module, loader = Module(), torch.utils.data.DataLoader(torch.ones(2, 2))
        module.on_train_epoch_end = partial(setattr, trainer, "should_stop", True)
        attach(trainer, method).fit(module, loader, ckpt_path="last.ckpt" if resumes else None)
        # The end of a training averages the workers.
        module.layer.weight.data.copy_(module.resumed)
        return module, partial(trainer.save_checkpoint, "last.ckpt")

    epochs = count(10)
    return with_one_name(comm, depth, start)


def main(root: str, depth: str, *frameworks: str) -> None:
    from localsgd.frameworks import connect
    from localsgd.torch import DiLoCo
    from support import kills

    gc.freeze()
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    comm = connect()
    kills.install(type(comm))

    for name in frameworks:
        (disk := Path(root, name, str(comm.rank))).mkdir(parents=True)
        os.chdir(disk)
        sequences = globals()[f"with_{name}"](comm, partial(DiLoCo, period=4), int(depth))
        print(f"{name}: {sequences} sequences")


if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parents[1]))
    main(*sys.argv[1:])
