"""A script for DDP, which knows nothing of localsgd unless a peer's setup comes from the race.

It fine-tunes a model with a fixed global batch. Rank 0 writes the time of each step, and the
held-out loss of its own model, which a program would save, after some of the steps.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForCausalLM, GPT2Config, GPT2LMHeadModel

PRETRAINED = "distilbert/distilgpt2"
BATCH, CONTEXT, HELD_OUT, WARMUP = 4, 128, 16, 4
RANK, SIZE = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
_NO_DROPOUT: dict[str, Any] = {"attn_pdrop": 0, "embd_pdrop": 0, "resid_pdrop": 0}
# Layers, width and vocabulary of the untrained models.
_SHAPES = {"small": (2, 64, 256), "medium": (4, 256, 1024), "large": (24, 1216, 50257)}


def model_of(kind: str) -> Any:
    torch.manual_seed(0)
    if kind in _SHAPES:
        layers, width, tokens = _SHAPES[kind]
        shape = {"n_layer": layers, "n_embd": width, "n_head": width // 32, "vocab_size": tokens}
        return GPT2LMHeadModel(GPT2Config(**shape, **_NO_DROPOUT))
    model = AutoModelForCausalLM.from_pretrained(PRETRAINED, **_NO_DROPOUT)
    if kind == "LoRA":
        from peft import LoraConfig, get_peft_model

        return get_peft_model(model, LoraConfig(r=16, target_modules="all-linear"))
    return model


@contextmanager
def distributed(given: argparse.Namespace, model: nn.Module, optimizer: Any) -> Iterator[Any]:
    """The module and the optimizer for the loop."""
    if given.peer:
        from benchmarks.race.methods import METHODS

        with METHODS[given.peer](model, [optimizer], **given.options) as training:
            yield training.module, training.optimizers[0]
    elif SIZE == 1 or given.apart:
        yield model, optimizer
    else:
        options: Any = {"init_sync": False, "gradient_as_bucket_view": True}
        yield DistributedDataParallel(model, **options), optimizer


def train(given: argparse.Namespace, model: nn.Module, rows: Tensor) -> tuple[dict[str, Any], Any]:
    """The times, with the setup in the first step; and the parameters after the marks."""
    params = [param for param in model.parameters() if param.requires_grad]
    inner = torch.optim.AdamW(params, given.lr, fused=True)
    seconds, forward, copies, begin_s = [], [], [], time.perf_counter()
    with distributed(given, model.train(), inner) as (module, optimizer):
        for step, batch in enumerate(torch.split(rows, BATCH)[: given.stop or given.steps]):
            for group in optimizer.param_groups:
                group["lr"] = given.lr * min((step + 1) / WARMUP, 1 - step / given.steps)
            own = batch.chunk(SIZE)[RANK]
            optimizer.zero_grad()
            loss = module(own, labels=own).loss
            forward.append(time.perf_counter() - begin_s)
            loss.backward()
            optimizer.step()
            seconds.append(time.perf_counter() - begin_s)
            if step + 1 in given.marks:
                copies.append([param.detach().clone() for param in params])
            begin_s = time.perf_counter()
    usual_s = median(forward[2:] or forward[1:])
    return {"seconds": [round(it, 4) for it in seconds], "forward_s": round(usual_s, 4)}, copies


@torch.no_grad()
def losses_of(model: nn.Module, copies: Any, held_out: Tensor, path: Path) -> list[float]:
    """For the copies of rank 0, which the others read from a file. Collective."""
    if SIZE > 1:
        if RANK == 0:
            torch.save(copies, path)
        dist.barrier()
        copies = torch.load(path, mmap=True)
    losses, parts = torch.zeros(len(copies)), torch.split(held_out, 2)
    params = [param for param in model.eval().parameters() if param.requires_grad]
    for index, copy in enumerate(copies):
        for param, values in zip(params, copy, strict=True):
            param.copy_(values)
        losses[index] = sum(model(it, labels=it).loss for it in parts[RANK::SIZE]) / len(parts)
    if SIZE > 1:
        dist.all_reduce(losses)
        path.unlink(missing_ok=True)
    return [round(loss, 4) for loss in losses.tolist()]


def peak_bytes() -> int:
    status = Path("/proc/self/status").read_text()
    return 1024 * int(status.partition("VmHWM:")[2].split()[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tokens", type=Path)
    parser.add_argument("result", type=Path)
    parser.add_argument("--model", choices=["whole", "LoRA", *_SHAPES], default="whole")
    parser.add_argument("--steps", type=int, default=40, help="the length of the schedule")
    parser.add_argument("--stop", type=int, help="ends after this step")
    parser.add_argument("--marks", type=json.loads, default=[], help="steps to evaluate")
    parser.add_argument("--lr", type=float, default=2e-4)
    parser.add_argument("--apart", action="store_true", help="the ranks do not communicate")
    parser.add_argument("--peer", help="a method of the race instead of DDP")
    parser.add_argument("--options", type=json.loads, default={}, help="the peer's")
    given = parser.parse_args()
    torch.set_num_threads(1)
    model = model_of(given.model)
    rows = torch.load(given.tokens) % model.config.vocab_size
    if given.peer:
        import benchmarks.race.methods  # noqa: F401  before the clock starts
    if SIZE > 1:
        dist.init_process_group("gloo")
        dist.barrier()
    result, copies = train(given, model, rows[HELD_OUT:])
    result["peak_bytes"] = peak_bytes()
    path = given.result.with_suffix(".pt")
    result["losses"] = losses_of(model, copies, rows[:HELD_OUT], path) if copies else []
    if RANK == 0:
        given.result.write_text(json.dumps(result))
    if SIZE > 1:
        dist.barrier()
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
