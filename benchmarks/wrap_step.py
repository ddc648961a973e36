"""What an exact step costs under ``localsgd wrap``, against DDP: python -m benchmarks.wrap_step

Two jobs of two ranks take turns, in blocks of a few steps. AutoSGD times and reviews the steps as
on a fast link. Loopback is slow for these models, so it may wait for any share of the time.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from statistics import median, quantiles
from typing import Any

from benchmarks.readme import publish, show
from benchmarks.report import Report, shown

# The steps in a block, and the blocks of each job.
MODELS = {"small": (4, 200), "LoRA": (1, 20)}
_TITLES = {"small": "a GPT of 182,000 parameters", "LoRA": "LoRA for distilgpt2"}
_BATCH, _CONTEXT = 2, 128
_NO_DROPOUT: dict[str, Any] = {"attn_pdrop": 0, "embd_pdrop": 0, "resid_pdrop": 0}
_WRAP = [sys.executable, "-m", "localsgd.cli", "wrap", "--waiting", "0.99"]


def model_of(kind: str) -> Any:
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    if kind == "small":
        config = GPT2Config(vocab_size=256, n_layer=2, n_embd=64, n_head=2, **_NO_DROPOUT)
        return GPT2LMHeadModel(config)
    model = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2", **_NO_DROPOUT)
    return get_peft_model(model, LoraConfig(r=16, target_modules="all-linear"))


def train(kind: str) -> None:
    """Takes a block of steps for each line of the input, and prints its time."""
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model_of(kind), gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW([it for it in model.parameters() if it.requires_grad], fused=True)
    while sys.stdin.readline():
        begin_s = time.perf_counter()
        for tokens in torch.randint(256, (MODELS[kind][0], _BATCH, _CONTEXT)):
            optimizer.zero_grad()
            model(tokens, labels=tokens).loss.backward()
            optimizer.step()
        print(time.perf_counter() - begin_s, flush=True)


def _started(stack: ExitStack, prefix: list[str], kind: str) -> list[Any]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        job = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
    job.update(WORLD_SIZE="2", LOCALSGD_HOSTS="1+1", GLOO_SOCKET_IFNAME="lo", OMP_NUM_THREADS="1")
    # Otherwise chance decides how often each process returns its memory to the system.
    job.update(MALLOC_TRIM_THRESHOLD_=str(1 << 32), MALLOC_MMAP_THRESHOLD_=str(32 << 20))
    command = [*prefix, sys.executable, "-m", "benchmarks.wrap_step", kind]
    pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    ranks = [subprocess.Popen(command, env={**os.environ, **job, "RANK": n}, **pipes) for n in "01"]
    for rank in ranks:
        stack.enter_context(rank)
    return ranks


def _block_s(ranks: list[Any]) -> float:
    for rank in ranks:
        print(file=rank.stdin, flush=True)
    return max(float(rank.stdout.readline()) for rank in ranks)


def compare(kind: str) -> list[str]:
    steps, blocks = MODELS[kind]
    with ExitStack() as stack:
        jobs = [_started(stack, prefix, kind) for prefix in ([], _WRAP)]
        times = [[*map(_block_s, jobs)] for _ in range(blocks)][blocks // 10 :]
    low, ratio, high = quantiles(own_s / ddp_s for ddp_s, own_s in times)
    step_s = median(ddp_s for ddp_s, _ in times) / steps
    return [_TITLES[kind], shown(step_s), f"{ratio:.2f} [{low:.2f} - {high:.2f}]"]


def main(kinds: list[str]) -> None:
    """With names of models, it measures only these, and leaves the page as it is."""
    if not MODELS.keys() >= {*kinds}:
        sys.exit(f"the models are {' and '.join(MODELS)}, got {' '.join(kinds)}")
    method = (
        "A job with DDP and a wrapped one run alternately, in blocks of a few steps. "
        "Each has two ranks on loopback."
    )
    columns = ["model", "a step of DDP", "`wrap`, relative to that"]
    report = Report("wrap_step", method, columns=columns, rows=[*map(compare, kinds or MODELS)])
    if kinds:
        show([report])
    else:
        publish([report])


if __name__ == "__main__":
    if "RANK" in os.environ:
        train(sys.argv[1])
    else:
        main(sys.argv[1:])
