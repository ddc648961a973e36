"""Trains with TRL, and saves logs, gradients and gathers: trl_statistics.py MODEL CASE...

The rate is 0, so that every batch has the same statistics however gradients are averaged.
"""

import os
import random
import sys
from collections import Counter

import accelerate.accelerator
import torch
import trl
from datasets import Dataset
from transformers import AutoModelForCausalLM, TrainerCallback

RANK, MODEL = int(os.environ["RANK"]), sys.argv[1]
GATHER, DRAW = accelerate.accelerator.gather, random.Random(0)


def texts(*columns):
    """An epoch's last batch has one sample, so accelerate drops the numbers of the other ranks."""
    rows = [{it: "ab c" * DRAW.randint(1, 9) + it[0] for it in columns} for _ in range(31)]
    return Dataset.from_list(rows)


class Subclass(trl.SFTTrainer):
    def compute_loss(self, model, inputs, *others, **by_name):
        assert self.accelerator.gather(torch.tensor(RANK)).tolist() == [0, 1, 2]
        if model.training:
            found["batches"].setdefault(self.state.global_step, []).append({**inputs})
        return super().compute_loss(model, inputs, *others, **by_name)


class Watch(TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, model, **others):
        found["gradients"].append(model.model.norm.weight.grad.clone())

    def on_step_end(self, args, state, control, **others):
        found["seen"].append(state.num_input_tokens_seen)
        if RANK == 0 and state.global_step == 10:
            trainer.log({"alone": 1})

    def on_save(self, args, state, control, **others):
        found["saved"].append(state.num_input_tokens_seen)


def counted(tensor):
    found["gathers"][trainer.state.global_step] += 1
    return GATHER(tensor)


accelerate.accelerator.gather = counted
for case in sys.argv[2:]:
    if case == "versions" and RANK == 2:
        trl.__version__ += ".1"
    DRAW.seed(0)
    kind, config, data = Subclass, trl.SFTConfig, texts("text")
    if case == "dpo":
        kind, config, data = trl.DPOTrainer, trl.DPOConfig, texts("prompt", "chosen", "rejected")
    args = config(
        case, use_cpu=True, bf16=False, gradient_checkpointing=False, disable_tqdm=True,
        learning_rate=0.0, max_grad_norm=0.0, max_steps=12, per_device_train_batch_size=2,
        gradient_accumulation_steps=2, include_num_input_tokens_seen="non_padding",
        logging_steps=6, save_steps=7, eval_strategy="steps", eval_steps=8,
    )  # fmt: skip
    found = {"batches": {}, "gradients": [], "seen": [], "saved": [], "gathers": Counter()}
    model = AutoModelForCausalLM.from_pretrained(MODEL)
    # Otherwise it would equal DPO's reference, and never predict a token.
    model.lm_head.weight.data[65:68] *= 20
    datasets = {"train_dataset": data, "eval_dataset": data.select(range(24))}
    trainer = kind(model, args=args, callbacks=[Watch], **datasets)
    trainer.train()
    torch.save({**found, "log": trainer.state.log_history}, f"{case}-{RANK}.pt")
if RANK == 0:
    model.save_pretrained("model")
torch.distributed.barrier()
