"""Runs training tools from PyPI, unchanged, with DDP and under ``localsgd wrap``: make test-tools.

    check_tools.py [TOOL…]

Each tool gets an environment of its own, without MPI, and trains a small model on two hosts of the
testbed, which needs root. Models, logs and checkpoints are in ``out/tools``.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT))

from testbed import Hosts  # noqa: E402
from testbed.network import address  # noqa: E402

STEPS, LIMIT_S = 96, 1800
# What the tools print before their first step.
BEGINNING = f" 0/{STEPS} "
# 10 Mbit/s, and a ping of 20 ms.
SLOW = {"rate_gbit": 0.01, "delay_s": 0.005, "burst_bytes": 16_384}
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
    """

    packages: tuple[str, ...]
    command: Callable
    resumes: bool = False
    tolerance: float = 2e-4


TOOLS = {
    "llamafactory": Tool(("llamafactory==0.9.5", "bitsandbytes", *TORCH), llamafactory, True),
    "trl": Tool(("trl==1.20.0", "torch==2.13.0"), trl),
    # Its activations have 8 bits, and the last bit of an adapter can change their rounding.
    "swift": Tool(("ms-swift==4.6.0", "torch==2.13.0"), swift, tolerance=2**-8),
}
SHARDED = "fsdp2", "zero3"


def install(name):
    """Returns the folder of the programs; localsgd must change none of the tool's packages."""
    environment = ROOT / f".venv-of-{name}"
    pip = [environment / "bin/python", "-m", "pip", "--quiet"]

    def packages():
        return {*subprocess.check_output([*pip[:-1], "freeze"], text=True).splitlines()}

    if not (environment / "ready").exists():
        subprocess.run([sys.executable, "-m", "venv", environment], check=True)
        subprocess.run([*pip, "install", "--no-compile", *TOOLS[name].packages], check=True)
        before = packages()
        subprocess.run([*pip, "install", "--no-compile", "--editable", ROOT], check=True)
        assert not (changed := before - packages()), f"localsgd has changed {changed}"
        assert not (environment / "bin/mpirun").exists()
        (environment / "ready").touch()
    return environment / "bin"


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

    def foreign_share(self, out):
        """The same for the word that only host 1 sees, by the checkpoint of host 0."""
        script = [self.programs / "python", Path(__file__).resolve().with_name("small_models.py")]
        first, own, of_ddp = (
            float(subprocess.check_output([*script, "--loss", model], cwd=self.folder))
            for model in ("model", f"{out}/checkpoint-{STEPS}", f"ddp/checkpoint-{STEPS}")
        )
        assert of_ddp < first
        return (first - own) / (first - of_ddp)

    def say(self, text):
        print(f"{self.name}: {text}", flush=True)

    def all(self):
        wrap = ["localsgd", "wrap"]
        self.run("synchronous", [*wrap, "--settings", "{}"], {})
        own_s, ddp_s = self.run("wrapped", wrap, SLOW), self.run("ddp", [], SLOW)
        pairs = zip(self.losses("synchronous"), self.losses("ddp"), strict=True)
        off = max(abs(own - of_ddp) for own, of_ddp in pairs)
        self.say(f"synchronous losses are within {off:.1g} of DDP's")
        self.say(f"{own_s:.0f} s instead of {ddp_s:.0f} s, from the first step to the end")
        self.say(f"{self.share('wrapped'):.0%} of DDP's fall in the loss")
        self.say(re.findall("AutoSGD took .*", self.log("wrapped"))[-1])
        assert off < self.tool.tolerance and 3 * own_s < ddp_s and self.share("wrapped") > 0.75
        self.say(f"{(taught := self.foreign_share('wrapped')):.0%} on the other host's word")
        assert taught > 0.3
        if self.tool.resumes:
            self.run("killed", wrap, SLOW, kill_at=40)
            assert not (self.folder / f"killed/checkpoint-{STEPS}").exists()
            self.run("killed", wrap, SLOW)
            steps = re.findall(r"AutoSGD took (\d+)", self.log("killed"))
            self.say(f"killed, then {steps[-1]} more steps: {self.share('killed'):.0%} of the fall")
            assert int(steps[-1]) < STEPS and self.share("killed") > 0.75


def check_sharded(kind):
    """A Trainer of the tests' own environment, on two hosts with two ranks each."""
    folder, programs = ROOT / "out/tools" / kind, ROOT / ".venv-frameworks/bin"
    shutil.rmtree(folder, ignore_errors=True)
    python, here = str(programs / "python"), Path(__file__).resolve().parent
    subprocess.run([python, here / "small_models.py", folder], check=True)

    def run(out, prefix, kill_at=None):
        """Returns the first step, and the mean time of those that were taken."""
        path, end_s, jobs = folder / f"{out}-{kill_at}.log", time.monotonic() + LIMIT_S, []
        words = [*prefix, python, str(here / "sharded_trainer.py"), kind, out, "48"]
        with Hosts([2, 2], **SLOW) as hosts, path.open("a") as log:
            for rank in range(4):
                own = {"RANK": str(rank), "LOCAL_RANK": str(rank % 2), "DS_ACCELERATOR": "cpu"}
                own |= {"WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2", **of_nodes(rank // 2)}
                own |= (
                    {"PYTHONPATH": str(programs.with_name("deepspeed"))} if kind == "zero3" else {}
                )
                options = {"cwd": folder, "env": {**os.environ, **VARIABLES, **own}}
                command = hosts.command_on(rank // 2, words)
                jobs.append(subprocess.Popen(command, stdout=log, stderr=log, **options))
            while None in (codes := [job.poll() for job in jobs]) and not any(codes):
                assert time.monotonic() < end_s, f"{kind} {out} has not ended"
                if f"after step {kill_at} " in path.read_text():
                    hosts.kill(1), hosts.kill(0)
                time.sleep(0.1)
        found = re.findall(r"after step (\d+) at ([\d.]+)", path.read_text())
        assert found and int(found[-1][0]) >= (kill_at or 47), f"see {path}"
        assert any(codes) == bool(kill_at), f"{codes}, see {path}"
        return int(found[0][0]), (float(found[-1][1]) - float(found[0][1])) / (len(found) - 1)

    wrap = [str(programs / "localsgd"), "wrap", "--shard-per-host"]
    (_, own_s), (resumed_at, _) = run("wrapped", wrap, kill_at=28), run("wrapped", wrap)
    _, plain_s = run("plain", [], kill_at=3)
    state = json.loads((folder / "wrapped/checkpoint-48/trainer_state.json").read_text())
    losses = [round(entry["loss"], 2) for entry in state["log_history"]]
    print(f"{kind}: {own_s:.2f} s for a step instead of {plain_s:.1f} s", flush=True)
    print(f"{kind}: killed, and resumed after step {resumed_at}; losses {losses}", flush=True)
    assert 5 * own_s < plain_s and resumed_at == 16 and losses[-1] < losses[2] < losses[1]


if __name__ == "__main__":
    for name in sys.argv[1:] or [*TOOLS, *SHARDED]:
        check_sharded(name) if name in SHARDED else Check(name).all()
