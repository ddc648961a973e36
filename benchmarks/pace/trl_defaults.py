"""One rank of a training with TRL's default options, whose steps take as long as on a GPU.

    python -m benchmarks.pace.trl_defaults RESULT.json STEPS sft|dpo

It needs the variables of torchrun, and knows nothing of localsgd. Each step computes a tiny model,
and sleeps. A run on a single host shows how long that takes without communication.
"""

from __future__ import annotations

import json
import os
import random
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

# TRL would send telemetry.
os.environ["HF_HUB_OFFLINE"] = "1"

import torch
import transformers
import trl
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers

_PAUSE_S = 0.4
WORDS = [f"w{number}" for number in range(64)]


# type: mypy does not read transformers
class Pace(transformers.TrainerCallback):  # type: ignore[misc]
    """Lengthens the steps, and records when they end."""

    def __init__(self) -> None:
        self.ends: list[float] = []

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.on_step_end()

    def on_pre_optimizer_step(self, *_: Any, **__: Any) -> None:
        time.sleep(_PAUSE_S)

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.ends.append(time.perf_counter())


def write_model(folder: str) -> None:
    """A Llama with 2.7 M parameters, whose gradients take 1.7 s at 50 Mbit/s."""
    words = Tokenizer(models.WordLevel({it: at for at, it in enumerate(["<end>", *WORDS])}))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<end>")
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 512, "intermediate_size": 1024, "vocab_size": len(tokenizer)}
    config = transformers.AutoConfig.for_model("llama", num_hidden_layers=1, **sizes)
    torch.manual_seed(0)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)


def main(result: str, steps: str, method: str) -> None:
    kind, config, columns = {
        "sft": (trl.SFTTrainer, trl.SFTConfig, ["text"]),
        "dpo": (trl.DPOTrainer, trl.DPOConfig, ["prompt", "chosen", "rejected"]),
    }[method]
    draw, pace = random.Random(0).choices, Pace()
    data = [{it: " " + " ".join(draw(WORDS, k=2)) for it in columns} for _ in range(1024)]
    with tempfile.TemporaryDirectory() as folder:
        write_model(folder)
        # Most CPUs are too slow in bfloat16.
        args = config(folder, max_steps=int(steps), use_cpu=True, bf16=False)
        kind(folder, args=args, train_dataset=Dataset.from_list(data), callbacks=[pace]).train()
    if args.process_index == 0:
        seconds = [end - begin for begin, end in pairwise(pace.ends)]
        Path(result).write_text(json.dumps({"seconds": seconds}))
    if args.world_size > 1:
        torch.distributed.barrier()


if __name__ == "__main__":
    main(*sys.argv[1:])
