"""A script for DDP that fine-tunes a model, and knows nothing of localsgd.

Arguments: the tokens, and the file for rank 0's times and the held-out loss of its own model.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from statistics import mean, median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForCausalLM, GPT2Config, GPT2LMHeadModel

PRETRAINED = "distilbert/distilgpt2"
BATCH, CONTEXT, HELD_OUT, WARMUP, STEPS, LR = 4, 128, 16, 4, 32, 2e-4
RANK, SIZE = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
_NO_DROPOUT: dict[str, Any] = {"attn_pdrop": 0, "embd_pdrop": 0, "resid_pdrop": 0}
# Layers, width and vocabulary of the untrained models.
_SHAPES = {"small": (2, 64, 256), "medium": (4, 256, 1024)}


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


def train(model: nn.Module, rows: Tensor) -> dict[str, float]:
    optimizer = torch.optim.AdamW(model.train().parameters(), LR, fused=True)
    forward, first_s = [], time.perf_counter()
    module = DistributedDataParallel(model, gradient_as_bucket_view=True) if SIZE > 1 else model
    for step, batch in enumerate(torch.split(rows, BATCH)[:STEPS]):
        optimizer.param_groups[0]["lr"] = LR * min((step + 1) / WARMUP, 1 - step / STEPS)
        own, begin_s = batch.chunk(SIZE)[RANK], time.perf_counter()
        optimizer.zero_grad()
        loss = module(own, labels=own).loss
        forward.append(time.perf_counter() - begin_s)
        loss.backward()
        optimizer.step()
    return {"seconds": time.perf_counter() - first_s, "forward_s": median(forward)}


def main(tokens: Path, result: Path) -> None:
    model, rows = model_of("whole"), torch.load(tokens)
    dist.init_process_group("gloo")
    dist.barrier()
    found = train(model, rows[HELD_OUT:])
    if RANK == 0:
        with torch.no_grad():
            losses = [model.eval()(it, labels=it).loss.item() for it in rows[:HELD_OUT].split(2)]
        result.write_text(json.dumps({**found, "loss": mean(losses)}))
    dist.barrier()


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
