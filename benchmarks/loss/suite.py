"""The tasks, and the rows of the tables."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch

from benchmarks.links.task import inverse_root
from benchmarks.loss import data, models
from benchmarks.loss.training import Task


def _pythia(name: str, size: str, text: str, lr: float, lora_rank: int = 0) -> Task:
    model = partial(models.pythia, size, text, lora_rank)
    return Task(name, model, lambda: data.text(text)[0], lr)


# FULL and LORA have DDP's best rate among those a factor of 2 apart, and CNN the best of three.
FULL = _pythia("Pythia-14m", "14m", "code", 1e-4)
LORA = _pythia("Pythia-14m, LoRA", "14m", "code", 1e-3, lora_rank=8)
HALF = replace(FULL, name="Pythia-14m, bfloat16", lr=2e-4, dtype=torch.bfloat16)
CNN = Task("ResNet, SGD", models.resnet, data.clothes, 0.02, batch=16, held_out=2000, inner="sgd")
# Its loss depends on when a run leaves the first plateau, so it has no useful efficiency.
ENCODER = Task(
    "MiniLM, bfloat16",
    models.encoder,
    data.snippets,
    4e-4,
    steps=320,
    held_out=768,
    dtype=torch.bfloat16,
)
PROSE = replace(_pythia("Pythia-14m, prose", "14m", "manual", 1e-4), batch=16, steps=120)
LARGER = replace(_pythia("Pythia-70m, LoRA", "70m", "code", 5e-4, lora_rank=16), batch=4, steps=120)
CNN_ADAM = replace(CNN, name="ResNet, AdamW", lr=1e-3, inner="adam")


class Row(NamedTuple):
    """A task at a multiple of its rate, on these numbers of hosts, with at least these seeds."""

    task: Task
    factor: float = 1
    hosts: tuple[int, ...] = (2,)
    seeds: tuple[int, ...] = ()


# Rounding matters more if gradients have little noise, or if those of hosts cancel each other.
LARGE_BATCH = replace(FULL, name="Pythia-14m, 16 times the batch", batch=128, steps=40)
CLASSES = replace(CNN_ADAM, name="ResNet, AdamW, hosts with different classes", sorts_classes=True)
# Most tokens of these are not in a batch, so the rows of their heads differ greatly in size.
WHOLE = Task(
    "Pythia-14m, whole vocabulary",
    models.whole_pythia,
    partial(data.whole_text, "code"),
    1e-4,
    steps=100,
    held_out=128,
)
NEW = Task(
    "GPT-2 from scratch, tied embedding",
    partial(models.new_gpt2, 8000),
    lambda: data.text("code", 8000)[0],
    1e-3,
)
GRADIENT_ROWS = [
    Row(NEW, seeds=(0, 1, 2)),
    Row(WHOLE, seeds=(0, 1, 2)),
    Row(FULL, 1 / 4),
    Row(FULL, hosts=(2, 4)),
    Row(FULL, 2),
    Row(LORA, hosts=(2, 4)),
    Row(HALF, 1 / 10),
    Row(HALF),
    Row(CNN, 1 / 4),
    Row(CNN, hosts=(2, 4)),
    Row(PROSE, hosts=(2, 4)),
    Row(LARGER),
    Row(CNN_ADAM, hosts=(2, 4)),
    Row(LARGE_BATCH),
    Row(CLASSES),
]

# GPT and NEW_CNN have DDP's best rate among those a factor of 2 apart.
GPT = Task(
    "character GPT from scratch",
    models.CharacterGPT,
    data.characters,
    4e-3,
    steps=512,
    batch=16,
    held_out=1024,
)
NEW_CNN = Task(
    "CNN from scratch, AdamW",
    models.new_cnn,
    data.clothes,
    0.02,
    steps=512,
    batch=32,
    held_out=2000,
)
NEW_CNN_SGD = replace(NEW_CNN, name="CNN from scratch, SGD", lr=0.05, inner="sgd")
# With a multiple of the period, plain averaging ends with a round.
WHOLE_COSINE = replace(WHOLE, steps=96)
WHOLE_ROOT = replace(WHOLE_COSINE, name=f"{WHOLE.name}, 1/√step schedule", schedule=inverse_root)
# These played no part in choosing the numbers for Adam on two hosts.
KEPT_ASIDE = (NEW, CLASSES, LARGER)
ADAM_TASKS = (GPT, NEW_CNN, WHOLE_ROOT, WHOLE_COSINE, FULL, LORA, PROSE, CNN_ADAM, *KEPT_ASIDE)
# Pretrained models whose hosts have similar data; the tuner's estimates follow their means.
FINE_TUNINGS = (WHOLE_ROOT, WHOLE_COSINE, FULL, LORA, PROSE, CNN_ADAM, LARGER)
# Other rates, 16 bits and SGD, which do not count in the means.
VARIANTS = (
    *(replace(task, lr=2 * task.lr) for task in (GPT, NEW_CNN, FULL, PROSE, CNN_ADAM)),
    replace(FULL, lr=FULL.lr / 4),
    HALF,
    replace(HALF, lr=HALF.lr / 10),
    replace(WHOLE_ROOT, name=f"{WHOLE_ROOT.name}, bfloat16", lr=2e-4, dtype=torch.bfloat16),
    NEW_CNN_SGD,
    CNN,
    *(replace(task, name=f"{task.name}, clipped", clips_sgd=True) for task in (NEW_CNN_SGD, CNN)),
    replace(CNN, name=f"{CNN.name}, hosts with different classes", sorts_classes=True),
    replace(CNN, lr=CNN.lr / 4),
)
