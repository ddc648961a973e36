"""The tasks. ``python -m benchmarks.tasks tune`` has found their rates, beta2 and decay."""

from __future__ import annotations

from dataclasses import replace
from functools import cache, partial

from benchmarks.tasks import models
from benchmarks.tasks.models import Model, Params
from benchmarks.tasks.task import Task
from benchmarks.tasks.workers import Numbers, Workers


def _pretrained(task: Task) -> Params:
    alone = Workers(task, 1, seed=99)
    alone.train(task.steps, Numbers(task.beta1, task.beta2, task.decay))
    return alone.named(alone.params[0])


@cache
def _gpt_on_prose() -> Model:
    start = _pretrained(Task(models.gpt, "adam", 0.01, 2048, 32, beta2=0.95, decay=0.1, clip=1))
    return replace(models.gpt("prose"), start=lambda _: start)


@cache
def _adapters() -> Model:
    frozen = _pretrained(Task(models.residual, "adam", 0.01))
    return models.with_adapters(models.residual(mirrored=True), frozen)


_CODE = partial(models.characters, "code")
_FOUR_TEXTS = partial(models.characters, "code", "headers", "prose", "backwards")
_FEW_PAGES = partial(models.characters, "prose", thinned=32)

# The rule was chosen on these.
FITTED = {
    "GPT": Task(models.gpt, "adam", 0.014, batch=32, beta2=0.95, decay=0.1, clip=1),
    "fine-tuning": Task(_gpt_on_prose, "adam", 0.009, 256, 64, "linear", clip=1),
    "characters": Task(_CODE, "adam", 0.04, 2048, decay=0.03, clip=1),
    "large batches": Task(_CODE, "adam", 0.06, 512, 1024, beta2=0.95, decay=0.03, clip=1),
    "other text": Task(_FOUR_TEXTS, "adam", 0.045, 2048, decay=0.03, clip=1),
    "little data": Task(_FEW_PAGES, "adam", 0.027, beta2=0.9, decay=0.3, clip=1),
    "constant rate": Task(models.regression, "adam", 0.008, 2048, schedule="constant", beta2=0.99),
    "RMSprop": Task(models.regression, "rmsprop", 0.009, 2048, beta2=0.9),
    "CNN, SGD": Task(models.cnn, "sgd", 0.6, decay=0.0005),
    "characters, SGD": Task(_CODE, "sgd", 0.4, 2048, decay=0.0001),
    "Lion": Task(_CODE, "lion", 0.003, 2048, beta2=0.99, decay=0.3),
    "Muon": Task(_CODE, "muon", 0.06, decay=0.03, clip=1),
}
# These had no local steps until the rule was fixed.
KEPT_ASIDE = {
    "recurrent": Task(
        models.recurrent, "adam", 0.02, batch=32, schedule="late", decay=0.01, clip=1
    ),
    "recommender": Task(models.recommender, "adam", 0.0087, 2048, schedule="linear", decay=0.003),
    "diffusion": Task(models.diffusion, "adam", 0.022, 2048, beta2=0.95, decay=0.01),
    "LoRA": Task(_adapters, "adam", 0.068, 512, schedule="linear", beta2=0.95, decay=0.01, clip=1),
    "autoencoder": Task(models.autoencoder, "rmsprop", 0.006, 2048, schedule="late", beta2=0.9),
    "residual, SGD": Task(models.residual, "sgd", 0.22, 2048, schedule="steps", decay=0.0005),
    "residual, Muon": Task(models.residual, "muon", 0.03, schedule="late", beta2=0.99, decay=0.01),
}
# Its error does not fall with more steps, so it has no efficiency.
GAN = Task(models.gan, "adam", 0.001, 2048, schedule="constant", beta1=0.5)
TASKS = FITTED | KEPT_ASIDE | {"GAN": GAN}
