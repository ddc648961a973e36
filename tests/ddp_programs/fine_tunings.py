"""Optimizers, dtypes and adapters as public fine-tuning projects combine them, for a tiny Llama.

It trains those that are named, or all, and saves held-out losses before and after each: on texts
that both ranks have, and on those that only rank 1 has.
"""

import os
import sys
from functools import partial

import bitsandbytes.optim as bnb
import peft
import torch
import torch.distributed as dist
import torchao.optim as torchao
import transformers
from peft.optimizers import create_loraplus_optimizer
from transformers import BitsAndBytesConfig, LlamaConfig, LlamaForCausalLM

STEPS, BF16 = 64, torch.bfloat16
LEARNING_RATE = float(os.environ.get("LEARNING_RATE", "2e-3"))
NF4 = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_compute_dtype": BF16}
ADAFACTOR = partial(transformers.Adafactor, scale_parameter=False, relative_step=False)
# The optimizer, the dtype, the options of the adapters, and those of the quantization.
RECIPES = {
    "whole, paged AdamW of 8 bits": (bnb.PagedAdamW8bit, BF16, None, None),
    "whole, torchao's AdamW of 4 bits": (torchao.AdamW4bit, BF16, None, None),
    "whole, Adafactor": (ADAFACTOR, BF16, None, None),
    "whole, Lion of 8 bits": (bnb.Lion8bit, torch.float32, None, None),
    "LoRA and head, int8": (
        bnb.AdamW8bit,
        BF16,
        {"modules_to_save": ["lm_head"]},
        {"load_in_8bit": True},
    ),
    "QLoRA, paged AdamW": (bnb.PagedAdamW32bit, BF16, {}, NF4),
    "QLoRA, nested": (torch.optim.AdamW, BF16, {}, {**NF4, "bnb_4bit_use_double_quant": True}),
    "DoRA, fused AdamW": (partial(torch.optim.AdamW, fused=True), BF16, {"use_dora": True}, None),
    "LoRA+": (None, torch.float32, {}, None),
    "LoRA, AdamW of 8 bits": (bnb.AdamW8bit, BF16, {}, None),
}


def texts(seed, count):
    """Each token is the last one plus 1, 2 or 3."""
    random = torch.Generator().manual_seed(seed)
    return (
        torch.randint(1, 4, (count, 16), generator=random)
        .cumsum(1)
        .add(torch.randint(64, (count, 1), generator=random))
        % 64
    )


def own_text(rank):
    """Each rank repeats eight tokens that the other never sees."""
    return 64 + 8 * rank + torch.arange(16)[None] % 8


@torch.no_grad()
def held_out_losses(model):
    return [model(tokens, labels=tokens).loss.item() for tokens in (texts(0, 64), own_text(1))]


def train(inner, dtype, adapters, quantization):
    torch.manual_seed(0)
    quantization = quantization and BitsAndBytesConfig(**quantization)
    model = LlamaForCausalLM.from_pretrained(
        f"base-{RANK}", dtype=dtype, quantization_config=quantization
    ).train()
    if adapters is not None:
        config = peft.LoraConfig(r=64, lora_alpha=64, target_modules="all-linear", **adapters)
        model = peft.get_peft_model(model, config)
    if inner is None:
        optimizer = create_loraplus_optimizer(
            model, torch.optim.AdamW, lr=5e-4, loraplus_lr_ratio=16
        )
    else:
        optimizer = inner([it for it in model.parameters() if it.requires_grad], lr=LEARNING_RATE)
    scheduler = transformers.get_cosine_schedule_with_warmup(optimizer, 6, STEPS)
    wrapper = torch.nn.parallel.DistributedDataParallel(model)
    first = held_out_losses(model)
    for step in range(1, STEPS + 1):
        tokens = torch.cat([texts(2 * step + RANK, 4), own_text(RANK)])
        wrapper(tokens, labels=tokens).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step(), scheduler.step(), optimizer.zero_grad()
    return first, held_out_losses(model)


dist.init_process_group("gloo")
RANK = dist.get_rank()
torch.compiler.set_stance("force_eager")
torch.manual_seed(0)
SHAPE = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1}
BASE = LlamaForCausalLM(
    LlamaConfig(vocab_size=80, **SHAPE, num_attention_heads=2, initializer_range=0.1)
)
BASE.config.save_pretrained(f"base-{RANK}")
torch.save(BASE.state_dict(), f"base-{RANK}/pytorch_model.bin")
LOSSES = {name: train(*RECIPES[name]) for name in sys.argv[1:] or RECIPES}
if RANK == 0:
    torch.save(LOSSES, "result.pt")
