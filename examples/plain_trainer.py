"""Fine-tunes a pretrained language model on a text file. It is plain transformers.

    python examples/plain_trainer.py text.txt

For two machines, see docs/wrap.md. Needs ``pip install '.[transformers]'``.
"""

from __future__ import annotations

import argparse
import os
import time
from pathlib import Path
from typing import Any

import torch
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    PrinterCallback,
    Trainer,
    TrainerCallback,
    TrainerState,
    TrainingArguments,
    default_data_collator,
)

HELD_OUT = 16


class Progress(TrainerCallback):
    """Prints each held-out loss, with the time since training began."""

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.begin_s = time.perf_counter()

    def on_evaluate(
        self, args: Any, state: TrainerState, control: Any, metrics: dict[str, float], **_: Any
    ) -> None:
        if state.is_world_process_zero:
            loss = metrics["eval_loss"]
            seconds = time.perf_counter() - self.begin_s
            print(f"step {state.global_step}: held-out loss {loss:.3f} after {seconds:.0f} s")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("text", type=Path, help="a file in UTF-8")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="on the hub, or a folder")
    parser.add_argument("--steps", type=int, default=80)
    parser.add_argument("--batch", type=int, default=4, help="sequences per step, of all ranks")
    parser.add_argument("--length", type=int, default=128, help="tokens per sequence")
    parser.add_argument("--lr", type=float, default=2e-4, help="the highest learning rate")
    parser.add_argument("--out", default="finetuned", help="folder for checkpoints and the model")
    parser.add_argument("--resume", action="store_true", help="continue from the last checkpoint")
    return parser.parse_args()


def samples_of(text: Path, tokenizer: Any, length: int) -> list[dict[str, torch.Tensor]]:
    """The text in sequences, shuffled in the same way on all ranks."""
    tokens = torch.tensor(tokenizer(text.read_text("utf-8"), verbose=False)["input_ids"])
    rows = tokens[: len(tokens) // length * length].view(-1, length)
    if len(rows) < 2 * HELD_OUT:
        raise SystemExit(f"{text} must have {2 * HELD_OUT * length} tokens, got {len(tokens)}")
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))
    return [{"input_ids": row, "labels": row} for row in rows[order]]


def main() -> None:
    options = parse_options()
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    if options.batch % ranks:
        raise SystemExit(f"--batch must be a multiple of the {ranks} ranks, got {options.batch}")
    args = TrainingArguments(
        options.out,
        max_steps=options.steps,
        per_device_train_batch_size=options.batch // ranks,
        per_device_eval_batch_size=options.batch // ranks,
        learning_rate=options.lr,
        warmup_steps=options.steps // 20,
        eval_strategy="steps",
        eval_steps=max(1, options.steps // 5),
        eval_on_start=True,
        save_steps=max(1, options.steps // 2),
        use_cpu=not torch.accelerator.is_available(),
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
        report_to="none",
    )
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    model = AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32)
    samples = samples_of(options.text, tokenizer, options.length)
    trainer = Trainer(
        model,
        args,
        data_collator=default_data_collator,
        train_dataset=samples[HELD_OUT:],
        eval_dataset=samples[:HELD_OUT],
        processing_class=tokenizer,
        callbacks=[Progress()],
    )
    trainer.remove_callback(PrinterCallback)
    trainer.train(resume_from_checkpoint=options.resume)
    trainer.save_model()


if __name__ == "__main__":
    main()
