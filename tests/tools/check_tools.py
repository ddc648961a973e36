"""Runs training tools from PyPI, unchanged, with DDP and under ``localsgd wrap``: make test-tools.

    check_tools.py [--local-steps] [TOOL…]

Each tool gets an environment of its own, without MPI, and trains a small model on two hosts of the
testbed, which needs root. Models, logs and checkpoints are in ``out/tools``, and so are the times
that ``make bench-ratios ALSO=tools`` compares with their goals.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
sys.path += [str(ROOT), str(HERE.parent)]

from testbed import Hosts  # noqa: E402
from testbed.network import address  # noqa: E402
from versions import interpreter  # noqa: E402

STEPS, LIMIT_S = 96, 1800
OPTIONS = [word for word in sys.argv[1:] if word == "--local-steps"]
# What the tools print before their first step.
BEGINNING = f" 0/{STEPS} "
# A job whose rounds have no effect says this, and then learns as with DDP.
FALLBACK = "workers average their gradients in every step"
# 10 Mbit/s, and a ping of 20 ms.
SLOW = {"rate_gbit": 0.01, "delay_s": 0.005, "burst_bytes": 16_384}
# A ping of 40 ms.
DISTANT = {**SLOW, "delay_s": 0.01}
OWN_PROGRAMS = ROOT / ".venv-frameworks/bin"
OWN_PYTHON = str(OWN_PROGRAMS / "python")
TORCH = ("torch==2.14.1", "torchvision==0.29.1")
VARIABLES = {
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "WANDB_MODE": "disabled",
    "GRADIO_ANALYTICS_ENABLED": "False",
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "eth0",
}
# Otherwise a Trainer on several CPUs cannot load its optimizer, also with DDP.
VARIABLES["ACCELERATE_TORCH_DEVICE"] = "cpu"
OF_TRAINER = {
    "use_cpu": "true",
    "ddp_backend": "gloo",
    "bf16": "false",
    "report_to": "none",
    "max_steps": STEPS,
    "logging_steps": 8,
    "per_device_train_batch_size": 4,
    "gradient_accumulation_steps": 1,
    "learning_rate": 0.001,
    "lr_scheduler_type": "linear",
}


def flags(options):
    return [word for name, value in options.items() for word in (f"--{name}", str(value))]


def nodes(host):
    return flags({"nnodes": 2, "node_rank": host, "nproc_per_node": 1, "master_addr": address(0)})


def of_nodes(host):
    """The same for tools that start torchrun themselves."""
    variables = {"NNODES": "2", "NPROC_PER_NODE": "1", "NODE_RANK": str(host)}
    return {**variables, "MASTER_ADDR": address(0), "MASTER_PORT": "29500"}


def llamafactory(folder, host, out):
    """LoRA with an 8-bit optimizer; it resumes by itself from a checkpoint in ``out``."""
    (folder / f"data-{host}/dataset_info.json").write_text(
        json.dumps({"boxes": {"file_name": "train.jsonl", "columns": {"prompt": "text"}}})
    )
    options = {
        **OF_TRAINER,
        "stage": "pt",
        "do_train": "true",
        "model_name_or_path": "model",
        "cutoff_len": 48,
        "dataset": "boxes",
        "dataset_dir": f"data-{host}",
        "output_dir": out,
        "save_steps": 32,
        "finetuning_type": "lora",
        "lora_rank": 64,
        "optim": "adamw_8bit",
    }
    name = f"{out}-{host}.yaml"
    (folder / name).write_text("".join(f"{k}: {it}\n" for k, it in options.items()))
    return ["llamafactory-cli", "train", name], {"FORCE_TORCHRUN": "1", **of_nodes(host)}


def trl(folder, host, out):
    options = {"model_name_or_path": "model", "dataset_name": f"data-{host}", "output_dir": out}
    # Its launcher parses them, too, and fails for this one.
    options |= {name: it for name, it in OF_TRAINER.items() if name != "ddp_backend"}
    return ["trl", "sft", *nodes(host), *flags(options)], {}


def swift(folder, host, out):
    """LoRA for weights in bfloat16."""
    options = {
        **OF_TRAINER,
        "model": "model", "model_type": "llama", "template": "default", "max_length": 48,
        "dataset": f"data-{host}/train.jsonl", "output_dir": out, "add_version": "false",
        "torch_dtype": "bfloat16", "lora_rank": 64, "check_model": "false",
    }  # fmt: skip
    return ["swift", "pt", *flags(options)], of_nodes(host)


@dataclass
class Tool:
    """``command`` gives words and variables for a host.

    ``tolerance`` is for synchronous losses, of which tools log four or five digits.
    ``python`` is the version of the tool's environment.
    """

    packages: tuple[str, ...]
    command: Callable
    resumes: bool = False
    tolerance: float = 2e-4
    python: str = sysconfig.get_python_version()


TOOLS = {
    # Its datasets 4.0 fails on later Pythons.
    "llamafactory": Tool(
        ("llamafactory==0.9.5", "bitsandbytes", *TORCH), llamafactory, True, python="3.13"
    ),
    "trl": Tool(("trl==1.21.1", "torch==2.16.0"), trl),
    # It needs torch.jit.script, which torch 2.16 lacks.
    # Its activations have 8 bits, and the last bit of an adapter can change their rounding.
    "swift": Tool(("ms-swift==4.6.0", "torch==2.14.1"), swift, tolerance=2**-8),
}
SHARDED = "fsdp2", "zero3", "offload"
PREEMPTED = "trainer", "lightning"
BEGINS = r"rank (\d) begins step (\d+) at ([\d.]+): ([\d.]+)"


def install(name):
    """Returns the folder of the programs; localsgd must change none of the tool's packages."""
    environment = ROOT / f".venv-of-{name}"
    pip = [environment / "bin/python", "-m", "pip", "--quiet"]

    def packages():
        return {*subprocess.check_output([*pip[:-1], "freeze"], text=True).splitlines()}

    if not (environment / "ready").exists():
        python = interpreter(TOOLS[name].python)
        assert python, f"{name} needs Python {TOOLS[name].python}"
        subprocess.run([python, "-m", "venv", environment], check=True)
        subprocess.run([*pip, "install", "--no-compile", *TOOLS[name].packages], check=True)
        before = packages()
        subprocess.run([*pip, "install", "--no-compile", "--editable", ROOT], check=True)
        assert not (changed := before - packages()), f"localsgd has changed {changed}"
        assert not (environment / "bin/mpirun").exists()
        (environment / "ready").touch()
    return environment / "bin"


def foreign_share(python, folder, own, reference):
    """The fall of a model's loss on the word that only host 1 sees, relative to another's."""
    first, of_own, of_reference = (
        float(subprocess.check_output([python, HERE / "small_models.py", "--loss", it], cwd=folder))
        for it in ("model", own, reference)
    )
    assert of_reference < first
    return (first - of_own) / (first - of_reference)


def record_speedup(folder, own_s, plain_s):
    (folder / "times.json").write_text(json.dumps({"speedup": plain_s / own_s}))


def share_of_bytes(log):
    """What the last wrapped job in a log has sent, relative to DDP."""
    *_, sizes = re.findall(r"This host sent ([\d.]+) (\w+), where DDP sends ([\d.]+) (\w+)", log)
    own, own_unit, ddp, ddp_unit = sizes
    units = ["B", "kB", "MB", "GB"]
    return float(own) / float(ddp) * 1000 ** (units.index(own_unit) - units.index(ddp_unit))


class Check:
    """The runs of one tool."""

    def __init__(self, name):
        self.name, self.tool, self.programs = name, TOOLS[name], install(name)
        self.folder = ROOT / "out/tools" / name
        shutil.rmtree(self.folder, ignore_errors=True)
        make = [self.programs / "python", Path(__file__).with_name("small_models.py")]
        subprocess.run([*make, self.folder], check=True)

    def run(self, out, prefix, link, *, kill_at=None):
        """Returns the seconds from the first step on; both hosts die after step ``kill_at``."""
        with Hosts([1, 1], **link) as hosts, ExitStack() as stack:
            commands = [self.tool.command(self.folder, host, out) for host in range(2)]
            begin_s, first_step_s, jobs = time.monotonic(), None, []
            for host, (words, variables) in enumerate(commands):
                log = stack.enter_context((self.folder / f"{out}-{host}.log").open("a"))
                own = {"PATH": f"{self.programs}:{os.environ['PATH']}", "HF_HOME": "cache"}
                command = hosts.command_on(host, [*prefix, *words])
                options = {
                    "cwd": self.folder,
                    "env": {**os.environ, **VARIABLES, **own, **variables},
                }
                jobs.append(subprocess.Popen(command, stdout=log, stderr=log, **options))
            while None in (codes := [job.poll() for job in jobs]) and not any(codes):
                assert time.monotonic() - begin_s < LIMIT_S, f"{self.name} {out} has not ended"
                if first_step_s is None and BEGINNING in self.log(out):
                    first_step_s = time.monotonic()
                if kill_at is not None and f"{kill_at}/{STEPS}" in self.log(out):
                    hosts.kill(1), hosts.kill(0)
                time.sleep(0.05)
            assert any(codes) == bool(kill_at), f"{codes}, see {self.folder}/{out}-*.log"
            return time.monotonic() - first_step_s

    def log(self, out):
        return (self.folder / f"{out}-0.log").read_text(errors="replace")

    def losses(self, out):
        state = self.folder / out / f"checkpoint-{STEPS}/trainer_state.json"
        log = json.loads(state.read_text())["log_history"]
        return [entry["loss"] for entry in log if "loss" in entry and entry["step"] % 8 == 0]

    def share(self, out):
        """The fall of the loss in a run, relative to that with DDP."""
        ddp = self.losses("ddp")
        return (ddp[0] - self.losses(out)[-1]) / (ddp[0] - ddp[-1])

    def say(self, text):
        print(f"{self.name}: {text}", flush=True)

    def all(self):
        wrap = ["localsgd", "wrap", *OPTIONS]
        self.run("synchronous", [*wrap, "--settings", "{}"], {})
        own_s, ddp_s = self.run("wrapped", wrap, SLOW), self.run("ddp", [], SLOW)
        pairs = zip(self.losses("synchronous"), self.losses("ddp"), strict=True)
        off = max(abs(own - of_ddp) for own, of_ddp in pairs)
        self.say(f"synchronous losses are within {off:.1g} of DDP's")
        self.say(f"{own_s:.0f} s instead of {ddp_s:.0f} s, from the first step to the end")
        self.say(f"{self.share('wrapped'):.0%} of DDP's fall in the loss")
        self.say(re.findall("AutoSGD took .*", self.log("wrapped"))[-1])
        record_speedup(self.folder, own_s, ddp_s)
        assert off < self.tool.tolerance and self.share("wrapped") > 0.75
        assert share_of_bytes(self.log("wrapped")) < 1 / 3
        models = (f"{out}/checkpoint-{STEPS}" for out in ("wrapped", "ddp"))
        taught = foreign_share(self.programs / "python", self.folder, *models)
        self.say(f"{taught:.0%} on the other host's word")
        assert taught > 0.3 and FALLBACK not in self.log("wrapped")
        if self.tool.resumes:
            self.run("killed", wrap, SLOW, kill_at=40)
            assert not (self.folder / f"killed/checkpoint-{STEPS}").exists()
            self.run("killed", wrap, SLOW)
            steps = re.findall(r"AutoSGD took (\d+)", self.log("killed"))
            self.say(f"killed, then {steps[-1]} more steps: {self.share('killed'):.0%} of the fall")
            assert int(steps[-1]) < STEPS and self.share("killed") > 0.75


class Sharded:
    """The runs of a Trainer of the tests' own environment, on two hosts with two ranks each."""

    WRAP = (str(OWN_PROGRAMS / "localsgd"), "wrap", "--shard-per-host", *OPTIONS)

    def __init__(self, kind):
        self.kind, self.folder = kind, ROOT / "out/tools" / kind
        shutil.rmtree(self.folder, ignore_errors=True)
        subprocess.run([OWN_PYTHON, HERE / "small_models.py", self.folder], check=True)

    def run(self, out, prefix, link=SLOW, kill_at=None):
        """Returns the first step, and a mean step's time and bytes on the first host's link."""
        path, end_s, jobs = self.folder / f"{out}-{kill_at}.log", time.monotonic() + LIMIT_S, []
        words = [*prefix, OWN_PYTHON, str(HERE / "sharded_trainer.py"), self.kind, out, "48"]
        with Hosts([2, 2], **link) as hosts, path.open("a") as log:
            for rank in range(4):
                own = {"RANK": str(rank), "LOCAL_RANK": str(rank % 2), "DS_ACCELERATOR": "cpu"}
                own |= {"WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2", **of_nodes(rank // 2)}
                own["PATH"] = f"{OWN_PROGRAMS}:{os.environ['PATH']}"
                if self.kind != "fsdp2":
                    own["PYTHONPATH"] = str(OWN_PROGRAMS.with_name("deepspeed"))
                options = {"cwd": self.folder, "env": {**os.environ, **VARIABLES, **own}}
                command = hosts.command_on(rank // 2, words)
                jobs.append(subprocess.Popen(command, stdout=log, stderr=log, **options))
            while None in (codes := [job.poll() for job in jobs]) and not any(codes):
                assert time.monotonic() < end_s, f"{self.kind} {out} has not ended"
                if f"after step {kill_at} " in path.read_text():
                    hosts.kill(1), hosts.kill(0)
                time.sleep(0.1)
        found = re.findall(r"after step (\d+) at ([\d.]+) sent (\d+)", path.read_text())
        assert found and int(found[-1][0]) >= (kill_at or 47), f"see {path}"
        assert any(codes) == bool(kill_at), f"{codes}, see {path}"
        _, step_s, sent = np.diff(np.array(found, float), axis=0).mean(axis=0)
        return int(found[0][0]), step_s, sent

    def say(self, text):
        print(f"{self.kind}: {text}", flush=True)

    def resumes(self):
        _, own_s, own_bytes = self.run("wrapped", self.WRAP, kill_at=28)
        resumed_at, *_ = self.run("wrapped", self.WRAP)
        _, plain_s, plain_bytes = self.run("plain", [], kill_at=3)
        state = json.loads((self.folder / "wrapped/checkpoint-48/trainer_state.json").read_text())
        losses = [round(entry["loss"], 2) for entry in state["log_history"]]
        self.say(f"{own_s:.2f} s for a step instead of {plain_s:.1f} s")
        self.say(f"{own_bytes / 1e6:.2f} MB for a step instead of {plain_bytes / 1e6:.2f} MB")
        self.say(f"killed, and resumed after step {resumed_at}; losses {losses}")
        record_speedup(self.folder, own_s, plain_s)
        assert resumed_at == 16 and losses[-1] < losses[2] < losses[1]
        assert 0 < own_bytes < plain_bytes / 5

    def learns(self):
        self.run("plain", [], {})
        self.run("synchronous", [*self.WRAP, "--settings", "{}"], {})
        self.run("wrapped", self.WRAP)
        runs = [f"{out}/checkpoint-48" for out in ("plain", "synchronous", "wrapped")]
        first, plain, synchronous = (self.weights(it) for it in ("model", *runs[:2]))
        off = np.linalg.norm(synchronous - plain) / np.linalg.norm(plain - first)
        self.say(f"synchronous weights are off by {off:.1g} of the unwrapped job's change")
        log = (self.folder / "wrapped-None.log").read_text()
        self.say(re.findall("AutoSGD took .*", log)[-1])
        taught = foreign_share(OWN_PYTHON, self.folder, runs[2], runs[0])
        self.say(f"{taught:.0%} of the fall in the loss on the other host's word")
        assert off < 1e-3 and taught > 0.3 and FALLBACK not in log
        if OPTIONS:
            distance = np.linalg.norm(self.weights(runs[2]) - plain)
            assert distance > 0.05 * np.linalg.norm(plain - first)

    def weights(self, model):
        tensors = load_file(self.folder / model / "model.safetensors")
        return np.concatenate([tensors[name].ravel() for name in sorted(tensors)])


def check_preempted(kind):
    """Both torchruns get SIGTERM while the faster host is ahead. The second run resumes."""
    folder, steps = ROOT / "out/tools" / f"preempted-{kind}", 100
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    wrap = [str(OWN_PROGRAMS / "localsgd"), "wrap", "--settings", "{0: dict(period=32, bits=8)}"]
    program = [str(HERE / "preempted.py"), kind, str(steps)]

    def run(path, stop_at=None, **variables):
        """For each rank, the time and the loss of each step."""
        options = {"cwd": folder, "env": {**os.environ, **VARIABLES, **variables}}
        end_s, jobs = time.monotonic() + LIMIT_S, []
        with Hosts([1, 1], **DISTANT) as hosts, path.open("a") as log:
            for host in range(2):
                words = [*wrap, str(OWN_PROGRAMS / "torchrun"), *nodes(host), *program]
                shell = ["sh", "-c", f'echo $$ > process-{host}; exec "$@"', "sh", *words]
                command = hosts.command_on(host, shell)
                jobs.append(subprocess.Popen(command, stdout=log, stderr=log, **options))
            while None in [job.poll() for job in jobs]:
                assert time.monotonic() < end_s, f"see {path}"
                if f"rank 1 begins step {stop_at} " in path.read_text():
                    stop_at = None
                    for host in range(2):
                        process = (folder / f"process-{host}").read_text().strip()
                        hosts.run_on(host, ["sh", "-c", f"kill {process}"], timeout_s=60)
                time.sleep(0.1)
        assert stop_at is None and "begins step" in path.read_text(), f"see {path}"
        found = {}, {}
        for rank, step, *values in re.findall(BEGINS, path.read_text()):
            found[int(rank)][int(step)] = [*map(float, values)]
        return found

    slow, fast = run(folder / "stopped.log", stop_at=20)
    lead = 20 - max(step for step, (begin_s, _) in slow.items() if begin_s < fast[20][0])
    resumed, _ = run(folder / "resumed.log", UNIFORM="1")
    # The first step also starts the training.
    computing = 0.5 * (len(resumed) - 2) / (resumed[steps][0] - resumed[min(resumed) + 1][0])
    print(f"{kind}: SIGTERM at steps {20 - lead} and 20, saved at step {max(slow)}", flush=True)
    print(f"{kind}: resumed, and computed for {computing:.0%} of the time", flush=True)
    (folder / "times.json").write_text(json.dumps({"computing": computing}))
    assert lead > 1 and max(slow) == max(fast) == min(resumed) - 1 < 40
    assert resumed[min(resumed)][1] < 0.9 * slow[1][1]


if __name__ == "__main__":
    names = [word for word in sys.argv[1:] if word not in OPTIONS]
    for name in names or [*TOOLS, *SHARDED, *PREEMPTED]:
        if name in SHARDED:
            Sharded(name).learns() if name == "offload" else Sharded(name).resumes()
        elif name in PREEMPTED:
            check_preempted(name)
        else:
            Check(name).all()
