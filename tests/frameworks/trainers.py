"""Small trainers of transformers and TRL, and their comparison with the same trainer under DDP."""

from __future__ import annotations

from functools import partial

import pytest
import torch
import torch.distributed as dist
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    PrinterCallback,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

from frameworks.small import assert_close, shared_folder
from localsgd.frameworks import attach
from localsgd.torch import DiLoCo

WORDS = 32
# Gradients are averaged in every step, as under DDP.
ALL_WARM_UP = partial(DiLoCo, period=4, warmup_steps=1000)


def llama(seed=0, **config):
    torch.manual_seed(seed)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    ids = {"vocab_size": WORDS, "pad_token_id": 0, "bos_token_id": None, "eos_token_id": 1}
    return LlamaForCausalLM(LlamaConfig(num_hidden_layers=1, **sizes, **ids, **config))


def sentences(count=27):
    """Samples with 1 to 7 tokens in their loss; the first token is the sample's number."""
    ids = torch.randint(2, WORDS, (count, 8), generator=torch.Generator().manual_seed(1))
    ids[:, 0] = torch.arange(count) % WORDS
    ignored = torch.arange(8) <= (torch.arange(count) * 3 % 7)[:, None]
    labels = ids.masked_fill(ignored, -100)
    return [{"input_ids": a, "labels": b} for a, b in zip(ids, labels, strict=True)]


def arguments(folder, kind=TrainingArguments, **changed):
    """With SGD, since Adam would magnify rounding errors in gradients that are nearly 0."""
    options = {
        "max_steps": 6,
        "per_device_train_batch_size": 2,
        "per_device_eval_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "optim": "sgd",
        "learning_rate": 0.1,
        "warmup_steps": 1,
        "logging_steps": 2,
        "save_strategy": "no",
        "report_to": "none",
        "bf16": False,
        "dataloader_pin_memory": False,
        "disable_tqdm": True,
    }
    return kind(str(folder), **{**options, **changed})


def trainer(folder, *, model=None, data=None, kind=Trainer, parts=None, **changed):
    made = kind(
        llama() if model is None else model,
        arguments(folder, **changed),
        train_dataset=sentences() if data is None else data,
        **{"eval_dataset": sentences(7), **(parts or {})},
    )
    made.remove_callback(PrinterCallback)
    return made


def recorded(made):
    """A list that gets the tensors of every batch that a trainer trains on."""
    batches, step = [], made.training_step

    def recording(model, inputs, *others):
        if isinstance(inputs, dict):
            batches.append({k: it.tolist() for k, it in inputs.items() if torch.is_tensor(it)})
        else:
            batches.append(repr(inputs))
        return step(model, inputs, *others)

    made.training_step = recording
    return batches


def log_of(made):
    """What a trainer has logged, without times."""
    times = ("runtime", "per_second", "_time")
    return [
        {key: value for key, value in line.items() if not any(it in key for it in times)}
        for line in made.state.log_history
    ]


def assert_like_ddp(comm, make, averaging=ALL_WARM_UP, **options):
    """Demands the same samples, log and weights of ``make(folder)`` with ``attach`` as without."""
    theirs = make(shared_folder(comm))
    their_batches, start = recorded(theirs), [it.clone() for it in theirs.model.parameters()]
    theirs.train()
    wrapped = getattr(theirs.model_wrapped, "_orig_mod", theirs.model_wrapped)
    assert isinstance(wrapped, torch.nn.parallel.DistributedDataParallel)
    assert not all(map(torch.equal, start, theirs.model.parameters()))
    ours = attach(make(shared_folder(comm)), averaging, **options)
    our_batches = recorded(ours)
    ours.train()
    assert our_batches == their_batches
    assert log_of(ours) == [pytest.approx(it, rel=1e-5, abs=1e-6) for it in log_of(theirs)]
    assert_close(ours.model, theirs.model)
    return ours, theirs


class Collectives(TrainerCallback):
    """Counts what torch.distributed does from the end of each step to the end of the next."""

    def __init__(self):
        self.after = {}

    def on_step_end(self, args, state, control, **others):
        self.after[state.global_step] = dist.group.WORLD._get_sequence_number_for_group()

    def in_step(self, step):
        return self.after[step] - self.after[step - 1]


class StopAt(TrainerCallback):
    """Saves and stops after a step, as on preemption."""

    def __init__(self, step):
        self.step = step

    def on_step_end(self, args, state, control, **others):
        if state.global_step == self.step:
            control.should_save = control.should_training_stop = True
