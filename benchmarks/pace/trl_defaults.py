"""One rank of a training with TRL's default options, whose steps take as long as on a GPU.

    python -m benchmarks.pace.trl_defaults RESULT.json STEPS sft|dpo

It needs the variables of torchrun, and knows nothing of localsgd. Each step sleeps until its sleep
and its thread's CPU time add up to ``BARE_S``; set ``OMP_NUM_THREADS=1``. Rounds and gathers are
extra.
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

BARE_S = 0.5
WORDS = [f"w{number}" for number in range(64)]


# type: mypy does not read transformers
class Pace(transformers.TrainerCallback):  # type: ignore[misc]
    """Pads the steps, and records when they end.

    ``optimizer.step()`` may hold rounds, so only its shortest time counts as computing.
    """

    def __init__(self) -> None:
        self.ends: list[float] = []
        self._optimizer_s: list[float] = []
        self._cpu_s = 0.0

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self._cpu_s = time.thread_time()
        self.on_step_end()

    def on_pre_optimizer_step(self, *_: Any, **__: Any) -> None:
        computed_s = time.thread_time() - self._cpu_s + min(self._optimizer_s, default=0.0)
        time.sleep(max(0.0, BARE_S - computed_s))
        self._cpu_s = time.thread_time()

    def on_optimizer_step(self, *_: Any, **__: Any) -> None:
        self._optimizer_s.append(time.thread_time() - self._cpu_s)
        self._cpu_s = time.thread_time()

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
        Path(result).write_text(json.dumps({"bare_s": BARE_S, "seconds": seconds}))
    torch.distributed.barrier()


if __name__ == "__main__":
    main(*sys.argv[1:])
