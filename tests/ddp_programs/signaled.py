"""Programs whose hosts get signals while they are at different steps; the argument names one.

The ranks send the signals to each other, and wait for files instead of times where they can.
"""

import asyncio
import json
import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
IS_SLOW = RANK < SIZE / 2
Path(f"process-{RANK}").write_text(str(os.getpid()))


def send(number, ranks=range(SIZE)):
    for rank in ranks:
        os.kill(int(Path(f"process-{rank}").read_text()), number)


def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.01)


def fall_behind(step, number=signal.SIGTERM, ranks=range(SIZE), pause_s=0.5):
    """Call it in each step: rank 0 sends a signal in step 3, when the fast host is in step 7."""
    if not IS_SLOW and step == 7:
        Path("ahead").touch()
    if RANK == 0 and step == 3:
        wait_for("ahead")
        send(number, ranks)
        time.sleep(pause_s)
    time.sleep(0.05)


class Loop:
    """``seen``: for each call of a handler, the finished steps and the time."""

    def __init__(self, *numbers):
        self.seen, self.steps = [], 0
        for number in numbers:
            signal.signal(number, lambda *_: self.seen.append([self.steps, time.monotonic()]))
        dist.init_process_group("gloo")
        self._model = DistributedDataParallel(torch.nn.Linear(4, 4))
        self._optimizer = torch.optim.AdamW(self._model.parameters())

    def step(self):
        self._model(torch.randn(2, 4)).square().mean().backward()
        self.steps += 1
        self._optimizer.step()
        self._optimizer.zero_grad()


def stops(name):
    """The fast host waits in a collective for longer than a lone signal would be held."""
    loop = Loop(number := signal.Signals[name])
    while not loop.seen and loop.steps < 200:
        loop.step()
        if RANK == 0 and loop.steps == 3:
            wait_for("blocked"), time.sleep(0.2)
            # As from Slurm, and then from the launcher.
            send(number), time.sleep(0.02), send(number)
            time.sleep(4)
        if loop.steps == 7:
            Path("blocked").touch()
            dist.all_reduce(torch.ones(1))
    dist.barrier()
    return [steps for steps, _ in loop.seen]


def continues():
    """Each of two signals to all hosts, some seconds apart, is a request to save."""
    loop = Loop(signal.SIGUSR1)
    for number in (1, 2):
        first = loop.steps
        while len(loop.seen) < number and loop.steps < first + 200:
            fall_behind(loop.steps - first + 1, signal.SIGUSR1)
            loop.step()
        Path("ahead").unlink(missing_ok=True)
        dist.barrier(), time.sleep(3.5 * (number == 1))
    return [steps for steps, _ in loop.seen]


def without_steps():
    """How often a handler has run at once, and in the end, while no rank takes a step."""
    found = {}
    loop = Loop(signal.SIGTERM)
    loop.step(), dist.barrier(), loop.step()
    for name, ranks, count in ("alone", [0], 1), ("all", range(SIZE), 1), ("twice", [0], 2):
        dist.barrier()
        loop.seen.clear()
        for _ in range(count * (RANK in ranks)):
            time.sleep(0.7)
            sent_s = time.monotonic()
            send(signal.SIGTERM, [RANK])
        at_once = len(loop.seen)
        while RANK in ranks and not loop.seen and time.monotonic() < sent_s + 30:
            time.sleep(0.01)
        found[name] = [at_once, len(loop.seen)]
        dist.barrier(), time.sleep(3.2 * (name != "twice"))
    return found


def in_event_loop():
    """Rank 0 gets one signal for a handler of asyncio, and one for a plain handler."""

    async def train():
        calls = []
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, calls.append, None)
        loop = Loop(signal.SIGUSR1)
        for _ in range(3):
            loop.step(), dist.barrier()
        if RANK == 0:
            send(signal.SIGTERM, [0]), send(signal.SIGUSR1, [0])
        while RANK == 0 and not loop.seen:
            await asyncio.sleep(0.05)
        await asyncio.sleep(0.2)
        dist.barrier()
        return len(calls), len(loop.seen)

    return asyncio.run(train())


def chains():
    """A handler that is installed during the training calls the former one."""
    loop = Loop(signal.SIGTERM)
    first = signal.getsignal(signal.SIGTERM)
    loop.step()
    former = signal.signal(signal.SIGTERM, lambda *arguments: former(*arguments))
    assert former is first
    while not loop.seen and loop.steps < 200:
        fall_behind(loop.steps + 1)
        loop.step()
    return [steps for steps, _ in loop.seen]


def renews():
    """Each step sets a new handler, which knows that step."""
    loop = Loop()
    stops = []
    while not stops and loop.steps < 200:
        signal.signal(signal.SIGTERM, lambda *_, step=loop.steps + 1: stops.append(step))
        fall_behind(loop.steps + 1)
        loop.step()
    dist.barrier()
    return [*stops, loop.steps]


def catches_up(name):
    """The slow host needs longer than the limit after which launchers kill, which is lowered."""
    loop = Loop(number := signal.Signals[name])
    sys.modules["localsgd.wrap.signals"]._LATEST_S = 0.5
    while loop.steps < 40:
        fall_behind(loop.steps + 1, number, pause_s=3)
        loop.step()
    dist.barrier()
    return [steps for steps, _ in loop.seen]


def postpones():
    """A temporary handler notes the signal during a save, and the former one gets it afterwards."""
    loop = Loop(signal.SIGTERM)
    loop.step(), dist.barrier(), time.sleep(0.5), loop.step()
    noted = []
    former = signal.signal(signal.SIGTERM, lambda *arguments: noted.append(arguments))
    send(signal.SIGTERM, [RANK])
    signal.signal(signal.SIGTERM, former)
    count = len(noted)
    dist.barrier()
    return count


def handles_others():
    """The program takes the signals that could end a hold, one before and one during training."""
    loop = Loop(signal.SIGTERM, signal.SIGURG)
    loop.step(), dist.barrier(), time.sleep(0.5), loop.step()
    assert signal.getsignal(signal.SIGWINCH) is signal.SIG_DFL
    assert signal.signal(signal.SIGWINCH, signal.getsignal(signal.SIGURG)) is signal.SIG_DFL
    calls = []
    for number in signal.SIGURG, signal.SIGWINCH, signal.SIGTERM:
        signal.raise_signal(number)
        calls.append(len(loop.seen))
    signal.signal(signal.SIGWINCH, signal.SIG_IGN)
    while len(loop.seen) == calls[-1] < 3:
        time.sleep(0.01)
    dist.barrier()
    return [*calls[:2], len(loop.seen)]


def without_handler():
    loop = Loop()
    loop.step(), loop.step()
    handlers = signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)
    threads = {it.name for it in threading.enumerate()}
    is_plain = signal.set_wakeup_fd(-1) == -1 and "localsgd-signals" not in threads
    return is_plain and handlers == (signal.SIG_DFL, signal.default_int_handler)


def trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Model(torch.nn.Linear):
        def forward(self, x):
            return {"loss": super().forward(x).square().mean()}

    class Paced(TrainerCallback):
        def on_step_begin(self, args, state, control, **others):
            fall_behind(state.global_step + 1)
            time.sleep(0.05 * IS_SLOW)

    options = {"use_cpu": True, "ddp_backend": "gloo", "report_to": [], "disable_tqdm": True}
    arguments = TrainingArguments("out", max_steps=400, enable_jit_checkpoint=True, **options)
    data = [{"x": x} for x in torch.randn(10_000, 4)]
    made = Trainer(Model(4, 4), arguments, train_dataset=data, callbacks=[Paced])
    return made.train().global_step


def own_managers():
    """Which of two callbacks for JIT checkpoints are changed, if transformers has none itself."""
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Model(torch.nn.Linear):
        def forward(self, x):
            return {"loss": super().forward(x).square().mean()}

    class Other(TrainerCallback):
        def __init__(self):
            self.jit_manager = self

    class Backport(Other):
        def _enable_checkpoint(self):
            pass

    sys.modules["transformers.trainer_jit_checkpoint"] = None
    options = {"use_cpu": True, "ddp_backend": "gloo", "report_to": [], "save_strategy": "no"}
    arguments = TrainingArguments("out", max_steps=2, **options)
    data = [{"x": x} for x in torch.randn(32, 4)]
    callbacks = [Backport(), Other()]
    Trainer(Model(4, 4), arguments, train_dataset=data, callbacks=callbacks).train()
    return ["_enable_checkpoint" in vars(callback) for callback in callbacks]


def stream():
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Linear):
        def forward(self, x):
            return {"loss": super().forward(x).square().mean()}

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return ({"x": x} for x in torch.randn(2000, 4))

    options = {"use_cpu": True, "ddp_backend": "gloo", "report_to": [], "save_strategy": "no"}
    arguments = TrainingArguments("out", max_steps=12, **options)
    Trainer(Model(4, 4), arguments, train_dataset=Stream()).train()


def requeued():
    """Lightning as under ``srun`` with ``--signal``; ``scontrol`` only records its arguments."""
    place = dict.fromkeys(("SLURM_PROCID", "SLURM_LOCALID"), str(RANK))
    sizes = dict.fromkeys(("SLURM_NTASKS", "SLURM_NTASKS_PER_NODE"), str(SIZE))
    os.environ.update(place, **sizes, SLURM_JOB_ID="7", SLURM_JOB_NAME="job", SLURM_NODEID="0")
    del os.environ["TORCHELASTIC_RUN_ID"]
    os.environ["PATH"] = os.getcwd()
    if RANK == 0:
        Path("scontrol").write_text('#!/bin/sh\necho "$@" > requested\n')
        Path("scontrol").chmod(0o700)
    return lightning(0, 1, number=signal.SIGUSR1, steps=30)


def lightning(*ranks, number=signal.SIGTERM, steps=400):
    """These ranks get the signal. Hosts could not drift apart with a collective in each batch."""
    from lightning import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    class Model(LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 4)

        def training_step(self, x):
            fall_behind(self.global_step + 1, number, [*map(int, ranks)])
            return self.layer(x).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    saving = ModelCheckpoint("out", save_on_exception=True)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    job = {"accelerator": "cpu", "devices": SIZE, "strategy": "ddp"}
    made = Trainer(max_steps=steps, callbacks=[saving], **quiet, **job)
    try:
        made.fit(Model(), torch.utils.data.DataLoader(torch.randn(10_000, 4), 4))
    except SystemExit:
        return made.global_step
    return None


Path(f"found-{RANK}.json").write_text(json.dumps(globals()[sys.argv[1]](*sys.argv[2:])))
