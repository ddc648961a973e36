"""On one host: how much faster is a whole step of a GPT in transformers' Trainer than its own DDP?

The GPT of ``examples/gpt.py`` on 2 workers, period 16. Theirs is the Trainer as it stands under
torchrun: DDP over gloo averages the gradients of every step. The bare Trainer sends nothing at all:
what DDP takes in units of it is the most that any averager could be faster. All three begin a step
with clipping, a cosine and fused AdamW; it is timed from one forward pass to the next over a whole
period, so that every sixteenth has a round.
"""

from __future__ import annotations

import itertools
import tempfile
import time
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from benchmarks.jobs import ROOT, jobs_in_turn, run_here, run_with_torchrun, script
from benchmarks.measure import Times
from benchmarks.report import OURS, Report

DDP, BARE = "Trainer's DDP, gloo", "bare Trainer, nothing averaged"
WORKERS, PERIOD, JOBS, WARM_UP, LEAST = 2, 16, 3, 2, 1.5
# Of 64 characters, a step of a worker; the first is half of the example's batch.
WINDOWS = (16, 4, 1)


def make_model(begun: list[float]) -> Any:
    """The example's GPT as the Trainer takes it; notes when each of its passes began."""
    import gpt
    import torch
    from gpt_model import GPT
    from torch import nn

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.gpt = GPT(gpt.SHAPE)

        def forward(self, windows: Any) -> dict[str, Any]:
            begun.append(time.perf_counter())
            return {"loss": self.gpt.loss(windows)}

    torch.manual_seed(0)
    return Model()


def make_data() -> Any:
    import gpt
    from chars import LEARNT

    return [{"windows": window} for window in gpt.windows_of(LEARNT, gpt.SHAPE.context)]


def make_trainer(way: str, windows: int, periods: int, begun: list[float], folder: str) -> Any:
    """The Trainer of this process, with or without local SGD."""
    from transformers import Trainer, TrainingArguments

    options: dict[str, Any] = {"report_to": [], "disable_tqdm": True}
    options.update(logging_strategy="no", save_strategy="no", lr_scheduler_type="cosine")
    options.update(optim="adamw_torch_fused", per_device_train_batch_size=windows)
    if way == OURS:
        from localsgd.frameworks import connect

        connect()
    # Under mpirun, a Trainer that is not told to use the CPU does not see the other processes.
    options["use_cpu"] = way != BARE
    arguments = TrainingArguments(folder, max_steps=periods * PERIOD + 1, **options)
    model, data = make_model(begun), make_data()
    trainer = Trainer(model, arguments, train_dataset=data)
    if way != OURS:
        return trainer
    from localsgd.frameworks import attach
    from localsgd.torch import LocalSGD

    return attach(trainer, partial(LocalSGD, period=PERIOD))


def worker(options: Mapping[str, Any]) -> Times | None:
    import torch
    from torch.nn.parallel import DistributedDataParallel
    from transformers import PrinterCallback

    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    begun: list[float] = []
    way, windows = options["way"], options["windows"]
    with tempfile.TemporaryDirectory() as folder:
        trainer = make_trainer(way, windows, WARM_UP + options["rounds"], begun, folder)
        trainer.remove_callback(PrinterCallback)  # whose lines would come between the answers
        trainer.train()
    assert isinstance(trainer.model_wrapped, DistributedDataParallel) == (way == DDP)
    if way == DDP:
        rank = torch.distributed.get_rank()
        torch.distributed.destroy_process_group()
    else:
        from localsgd.torch import world

        rank = world().rank
    starts = begun[WARM_UP * PERIOD :: PERIOD]
    seconds = [(end - start) / PERIOD for start, end in itertools.pairwise(starts)]
    return {str(windows): seconds} if rank == 0 else None


def measure(rounds: int) -> Report:
    question = " ".join((__doc__ or "").split())
    size = f"{WORKERS} ranks, one thread each; {JOBS} jobs each of {rounds} periods"
    report = Report("frameworks_step", f"{question} {size}.")

    def job(way: str, windows: int) -> Callable[[], Times]:
        options = {"way": way, "windows": windows, "rounds": rounds}
        run = run_with_torchrun if way == DDP else run_here
        environment = {"PYTHONPATH": str(ROOT / "examples")}
        return lambda: run("benchmarks.frameworks_step", WORKERS, options, environment=environment)

    most = []
    for windows in WINDOWS:
        found = jobs_in_turn({way: job(way, windows) for way in (OURS, DDP, BARE)}, JOBS)
        times = {way: seconds[str(windows)] for way, seconds in found.items()}
        setting = f"{windows} windows of 64 characters a worker"
        spreads = report.add_times(setting, times)
        report.want_faster(f"{WORKERS} ranks, period {PERIOD}, {setting}", spreads, DDP, LEAST)
        most.append(f"{spreads[DDP].median / spreads[BARE].median:.2f}")
    report.notes.append(
        f"DDP takes {', '.join(most)} times as long as the bare Trainer with "
        f"{', '.join(map(str, WINDOWS))} windows: no averager could be faster by more."
    )
    return report


if __name__ == "__main__":
    script(measure, worker, rounds=12)
