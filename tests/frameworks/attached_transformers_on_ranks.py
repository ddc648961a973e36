"""``attach`` on transformers' Trainer, compared with the same trainer under DDP."""

from __future__ import annotations

import random
import re
import shutil
import warnings
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from accelerate import PartialState
from datasets import Dataset
from peft import LoraConfig, PeftModel, get_peft_model
from torch import nn
from torch.utils.data import RandomSampler, SubsetRandomSampler
from transformers import (
    EarlyStoppingCallback,
    LlamaForCausalLM,
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
    T5Config,
    T5ForConditionalGeneration,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

from frameworks.small import Model, Samples, alike, assert_close, digest, shared_folder
from frameworks.trainers import (
    ALL_WARM_UP,
    WORDS,
    Collectives,
    StopAt,
    arguments,
    assert_like_ddp,
    llama,
    log_of,
    recorded,
    sentences,
    trainer,
)
from localsgd import MismatchError
from localsgd.frameworks import attach
from localsgd.frameworks.transformers import LocalSGDTrainer
from localsgd.torch import AutoSGD, DiLoCo, GradientStage, LocalSGD, SharedDiLoCo, StreamingDiLoCo

pytestmark = pytest.mark.filterwarnings("ignore", "error:workers wait")

DILOCO = partial(DiLoCo, period=3, warmup_steps=2)
LOCAL = {"period": 3, "bits": 2, "delay": 1, "outer_momentum": 0.7, "lr_factor": 0.45, "beta1": 0.5}


def lora():
    return get_peft_model(llama(), LoraConfig(r=2, target_modules=["q_proj", "v_proj"]))


def seeded():
    torch.manual_seed(0)
    return Model()


def stream(shards):
    """Of files with different lengths."""
    rows = [{key: it.tolist() for key, it in row.items()} for row in sentences(61)]
    return Dataset.from_list(rows).to_iterable_dataset(shards).with_format("torch")


def accuracy(found):
    return {"rows": len(found.label_ids), "sum": float(found.predictions.mean())}


class Branching(Model):
    """Its second layer has no gradient on a worker whose batch does not need it."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__()
        self.rare = nn.Linear(4, 4)

    def forward(self, inputs, labels):
        return super().forward(self.rare(inputs) if inputs[0, 0] > 0.5 else inputs, labels)


def summed_loss(outputs, labels, num_items_in_batch):
    logits, wanted = outputs.logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten()
    return nn.functional.cross_entropy(logits, wanted, reduction="sum") / num_items_in_batch


# Each makes the arguments of ``trainer``.
SITUATIONS = {
    "unequal tokens": lambda: {"include_num_input_tokens_seen": "all"},
    "epochs that end within an accumulation": lambda: {
        "max_steps": -1,
        "num_train_epochs": 2,
        "gradient_accumulation_steps": 3,
    },
    "evaluation of a last batch that is not full": lambda: {
        "eval_strategy": "steps",
        "eval_on_start": True,
        "parts": {
            "compute_metrics": accuracy,
            "eval_dataset": {"a": sentences(7), "b": sentences(1)},
        },
    },
    "grouping by length": lambda: (
        {"group_by_length": True}
        if hasattr(TrainingArguments, "group_by_length")
        else {"train_sampling_strategy": "group_by_length"}
    ),
    "split batches": lambda: {
        "accelerator_config": {"split_batches": True},
        "per_device_train_batch_size": 6,
    },
    "a stream of several files": lambda: {"data": stream(4), "max_steps": 4},
    "LoRA with activation checkpointing": lambda: {
        "model": lora(),
        "gradient_checkpointing": True,
        "gradient_checkpointing_kwargs": {"use_reentrant": False},
    },
    "reentrant checkpointing": lambda: {
        "gradient_checkpointing": True,
        "gradient_checkpointing_kwargs": {"use_reentrant": True},
        "ddp_find_unused_parameters": False,
    },
    "bfloat16 autocast": lambda: {"bf16": True, "use_cpu": True, "max_steps": 2},
    "tied embeddings": lambda: {"model": llama(tie_word_embeddings=True)},
    "parameters that only some workers use": lambda: {"model": Branching(), "data": Samples()},
    "torch.compile": lambda: {
        "model": seeded(),
        "data": Samples(),
        "torch_compile_backend": "eager",
    },
    "noise and label smoothing": lambda: {"neftune_noise_alpha": 5, "label_smoothing_factor": 0.1},
    "a loss function": lambda: {"parts": {"compute_loss_func": summed_loss}},
    "early stopping, and the best model at the end": lambda: {
        "eval_strategy": "steps",
        "save_strategy": "steps",
        "save_steps": 2,
        "load_best_model_at_end": True,
        # The loss falls, so the first checkpoint is the best, and training stops at the second.
        "greater_is_better": True,
        "parts": {"eval_dataset": sentences(), "callbacks": [EarlyStoppingCallback(1)]},
    },
    "a rate that falls on a plateau": lambda: {
        "lr_scheduler_type": "reduce_lr_on_plateau",
        "lr_scheduler_kwargs": {"patience": 0, "threshold": 0.5},
        "eval_strategy": "steps",
        "metric_for_best_model": "loss",
    },
}


@pytest.mark.parametrize("situation", SITUATIONS)
def test_a_warm_up_over_all_steps_is_ddp(comm, situation):
    assert_like_ddp(comm, lambda folder: trainer(folder, **SITUATIONS[situation]()))


@pytest.mark.parametrize("kind", ["the same part", "a random part", "each rank's share"])
def test_a_sampler_is_divided_unless_the_indices_of_the_ranks_differ(comm, kind):
    count = 4 * comm.size
    samplers = {
        "the same part": lambda: SubsetRandomSampler(range(0, count * comm.size, comm.size)),
        "a random part": lambda: RandomSampler(range(count * comm.size), num_samples=count),
        "each rank's share": lambda: range(comm.rank, count * comm.size, comm.size),
    }

    class Choosing(Trainer):
        def _get_train_sampler(self, *dataset):
            return samplers[kind]()

    def make(folder):
        options = {"max_steps": -1, "num_train_epochs": 1, "gradient_accumulation_steps": 1}
        return trainer(folder, data=sentences(count * comm.size), kind=Choosing, **options)

    if kind != "each rank's share":
        assert_like_ddp(comm, make)
        return
    made = attach(make(shared_folder(comm)), DILOCO)
    batches = recorded(made)
    made.train()
    numbers = [row[0] for batch in batches for row in batch["input_ids"]]
    assert numbers == [it % WORDS for it in samplers[kind]()]


def test_auto_sgd_is_ddp_while_it_is_synchronous(comm):
    assert_like_ddp(comm, trainer, partial(AutoSGD, settings={1000: LOCAL}))


def test_generated_predictions_are_those_of_ddp(comm):
    def make(folder):
        torch.manual_seed(0)
        sizes = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
        config = T5Config(vocab_size=32, decoder_start_token_id=0, dropout_rate=0, **sizes)
        options = {"predict_with_generate": True, "generation_max_length": 4, "max_steps": 2}
        args = arguments(folder, Seq2SeqTrainingArguments, **options)
        return Seq2SeqTrainer(T5ForConditionalGeneration(config), args, train_dataset=sentences())

    ours, theirs = (it.predict(sentences(7)).predictions for it in assert_like_ddp(comm, make))
    assert ours.any() and ours.tolist() == theirs.tolist()


def test_local_steps_are_those_of_a_loop_that_averages_by_hand(comm):
    """Each worker divides its loss by its own number of tokens."""
    options = {"lr_scheduler_type": "constant", "max_grad_norm": 0, "max_steps": 5}
    made = attach(trainer(shared_folder(comm), **options), partial(LocalSGD, period=3))
    batches = recorded(made)
    made.train()
    model = llama()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    # An epoch of 27 samples ends after 7 batches with 2 workers, and after 5 with 3.
    sizes = {2: [2, 2, 2, 1, 2], 3: [2, 2, 1, 2, 2]}[comm.size]
    for step, size in enumerate(sizes, 1):
        several = [batches.pop(0) for _ in range(size)]
        model(**{k: torch.tensor([row for it in several for row in it[k]]) for k in several[0]})[
            "loss"
        ].backward()
        optimizer.step()
        optimizer.zero_grad()
        for param in model.parameters() if step in (3, 5) else ():
            torch.distributed.all_reduce(param.data)
            param.data /= comm.size
    assert_close(made.model, model)


@pytest.mark.parametrize("data", [sentences, partial(stream, 4)], ids=["list", "stream"])
def test_a_local_step_has_no_collective_and_all_tokens_are_counted(comm, data):
    counted = Collectives()
    options = {"include_num_input_tokens_seen": "non_padding", "logging_steps": 100}
    made = trainer(shared_folder(comm), data=data(), max_steps=7, **options)
    made.add_callback(counted)
    batches = recorded(attach(made, partial(LocalSGD, period=100, warmup_steps=2)))
    made.train()
    assert counted.in_step(2) > 0
    assert [counted.in_step(step) for step in range(4, 8)] == [0] * 4
    tokens = sum(len(row) for batch in batches for row in batch["input_ids"])
    assert made.state.num_input_tokens_seen == sum(comm.collect(tokens))


class Shuffled(torch.utils.data.IterableDataset):
    """Without ``keeps_generator``, no rank can learn the order of another."""

    def __init__(self, rows, *, keeps_generator):
        self.rows = rows
        self.generator = random.Random() if keeps_generator else None

    def __iter__(self):
        return iter((self.generator or random.Random()).sample(self.rows, len(self.rows)))


def of_datasets(rows, **seed):
    return Dataset.from_list(rows).to_iterable_dataset(3).shuffle(buffer_size=8, **seed)


SHUFFLED = {
    "datasets": of_datasets,
    "datasets with a seed": partial(of_datasets, seed=0),
    "an own generator": partial(Shuffled, keeps_generator=True),
    "a hidden generator": partial(Shuffled, keeps_generator=False),
}


class Recording(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))
        self.seen = []

    def forward(self, labels):
        self.seen += labels.tolist()
        return {"loss": (self.weight - labels).square().mean()}


def test_one_worker_gets_each_sample_of_a_stream_that_is_shuffled_without_a_seed(comm):
    for kind, shuffled in SHUFFLED.items():
        rows = [{"labels": number} for number in range(7 * 4 * comm.size)]
        options = {"max_steps": 7, "per_device_train_batch_size": 4, "logging_steps": 100}
        arguments = TrainingArguments(
            shared_folder(comm), use_cpu=True, save_strategy="no", disable_tqdm=True, **options
        )
        made = Trainer(model := Recording(), arguments, train_dataset=shuffled(rows))
        made.add_callback(counted := Collectives())
        is_sent = kind in ("datasets", "a hidden generator") and comm.size > 1
        warns = is_sent and comm.rank == 0
        with pytest.warns(UserWarning, match="seed any shuffling") if warns else nullcontext():
            attach(made, partial(LocalSGD, period=100)).train()
        seen = [number for own in comm.collect(model.seen) for number in own]
        assert sorted(seen) == [*range(len(rows))], kind
        assert is_sent or counted.in_step(4) == 0, kind


def test_processes_of_a_loader_refuse_a_stream_of_datasets_without_a_seed(comm):
    rows = [{"labels": number} for number in range(48)]
    options = {"max_steps": 1, "dataloader_num_workers": 1}
    arguments = TrainingArguments(shared_folder(comm), use_cpu=True, save_strategy="no", **options)
    made = Trainer(Recording(), arguments, train_dataset=of_datasets(rows))
    with pytest.raises(ValueError, match="give its shuffle a seed"):
        attach(made, partial(LocalSGD, period=100)).train()


class Contrasting(Trainer):
    def compute_loss(self, model, inputs, **others):
        self.gathered = self.accelerator.gather(torch.tensor(self.args.process_index)).tolist()
        return super().compute_loss(model, inputs, **others)


@pytest.mark.parametrize(
    ("options", "gather", "named"),
    [
        ({"kind": Contrasting}, "auto", 'compute_loss in attached.*pass gather="own"'),
        ({"kind": Contrasting}, "own", None),
        ({"logging_steps": 1}, "auto", "make logging_steps a multiple of the period"),
    ],
)
def test_collectives_that_remain_are_named_once(comm, options, gather, named):
    made = trainer(shared_folder(comm), max_steps=9, **options)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        attach(made, partial(LocalSGD, period=100), gather=gather).train()
    said = [str(it.message) for it in caught if "workers wait" in str(it.message)]
    assert len(said) == (named is not None and comm.rank == 0)
    assert all(re.search(named, it) for it in said)
    if "kind" in options:
        assert made.gathered == [comm.rank if gather == "own" else it for it in range(comm.size)]


def test_steps_follow_a_training_that_returns_to_averaging_gradients(comm):
    counted = Collectives()

    class Return(TrainerCallback):
        def on_step_end(self, args, state, control, **others):
            if state.global_step == 3:
                made.averaged.gradients = GradientStage(
                    made.model, made.averaged.averager, after="host"
                )

    made = trainer(shared_folder(comm), logging_steps=100, parts={"callbacks": [Return(), counted]})
    attach(made, partial(LocalSGD, period=100)).train()
    # With several hosts, the step is still a local one for the job.
    assert counted.in_step(2) == 0
    assert (counted.in_step(6) > 0) == (len(comm.topology.hosts) == 1)


RESUMES = {
    "in the warm-up": (1, DILOCO, dict),
    "within a period, with dropout": (4, DILOCO, lambda: {"model": llama(attention_dropout=0.5)}),
    "LoRA": (4, DILOCO, lambda: {"model": lora()}),
    "a stream": (4, DILOCO, lambda: {"data": stream(4)}),
    "AutoSGD": (4, partial(AutoSGD, settings={2: LOCAL}), dict),
    "during a round": (3, partial(StreamingDiLoCo, period=4, fragments=2, delay=1), dict),
}


@pytest.mark.parametrize("situation", RESUMES)
def test_a_run_that_stops_and_resumes_equals_one_that_does_not(comm, situation):
    step, averaging, options = RESUMES[situation]

    def run(folder, *callbacks, resume=None):
        made = trainer(folder, optim="adamw_torch", parts={"callbacks": [*callbacks]}, **options())
        attach(made, averaging).train(resume_from_checkpoint=resume)
        return digest(made.model.state_dict())

    folder = shared_folder(comm)
    assert run(folder, StopAt(step)) != run(folder, resume=True) == run(shared_folder(comm))


def test_ranks_without_a_shared_folder_resume_and_load_the_best_model(comm, tmp_path):
    def run(folder, *callbacks, resume=None):
        options = {"eval_strategy": "steps", "save_strategy": "steps", "save_steps": 2}
        options.update(load_best_model_at_end=True, learning_rate=3.0, save_total_limit=2)
        made = trainer(folder, parts={"callbacks": [*callbacks]}, **options)
        attach(made, DILOCO).train(resume_from_checkpoint=resume)
        assert alike(comm, made.model)
        return digest(made.model.state_dict())

    own = tmp_path / str(comm.rank)
    run(own, StopAt(4))
    assert run(own, resume=True) == run(shared_folder(comm))
    assert len(list(own.iterdir())) == 2


def test_a_checkpoint_of_ddp_resumes(comm):
    folder = shared_folder(comm)
    theirs = trainer(folder, save_strategy="steps", save_steps=3)
    theirs.train()
    ours = attach(trainer(folder), ALL_WARM_UP)
    ours.train(str(folder / "checkpoint-3"))
    assert_close(ours.model, theirs.model)


def test_a_checkpoint_of_more_ranks_is_refused(comm):
    folder = shared_folder(comm)
    attach(trainer(folder, max_steps=1, save_strategy="steps"), DILOCO).train()
    if comm.rank == 0:
        files = [folder / f"checkpoint-1/localsgd_rank_{rank}.pt" for rank in (0, comm.size)]
        shutil.copy(*files)
    comm.barrier()
    with pytest.raises(ValueError, match="as many ranks as saved it"):
        attach(trainer(folder), DILOCO).train(True)


@pytest.mark.parametrize("adapters", [False, True], ids=["all weights", "LoRA"])
@pytest.mark.parametrize("save_only_model", [False, True])
def test_the_last_checkpoint_has_the_trained_model(comm, adapters, save_only_model):
    """Training ends between two rounds."""
    folder, model = shared_folder(comm), lora() if adapters else llama()
    options = {"max_steps": 7, "save_strategy": "steps", "save_only_model": save_only_model}
    attach(trainer(folder, model=model, **options), DILOCO).train()
    load = (
        partial(PeftModel.from_pretrained, llama())
        if adapters
        else LlamaForCausalLM.from_pretrained
    )
    assert digest(load(folder / "checkpoint-7").state_dict()) == digest(model.state_dict())
    assert alike(comm, model)


def test_the_best_checkpoint_scores_what_the_log_says(comm):
    """The rate is far too high, so that training stops early."""
    folder = shared_folder(comm)
    options = {"eval_strategy": "steps", "save_strategy": "steps", "save_steps": 2, "max_steps": 40}
    options.update(load_best_model_at_end=True, save_total_limit=1, learning_rate=5.0)
    made = trainer(folder, parts={"callbacks": [EarlyStoppingCallback(2)]}, **options)
    attach(made, DILOCO).train()
    best = made.state.best_metric
    assert made.state.best_global_step < made.state.global_step < 40
    assert best == min(line["eval_loss"] for line in log_of(made) if "eval_loss" in line)
    loaded = LlamaForCausalLM.from_pretrained(made.state.best_model_checkpoint)
    assert (
        made.evaluate()["eval_loss"]
        == trainer(folder, model=loaded).evaluate()["eval_loss"]
        == best
    )


class Normalized(Model):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__()
        self.layers.insert(0, nn.BatchNorm1d(4))


@pytest.mark.parametrize("averaging", [partial(LocalSGD, period=4), lambda it: LocalSGD(it, 4)])
def test_buffers_are_averaged_also_if_the_method_is_not_given_the_model(comm, averaging):
    model = Normalized()
    attach(trainer(shared_folder(comm), model=model, data=Samples()), averaging).train()
    assert alike(comm, model) and model.layers[0].running_mean.any()


@pytest.mark.parametrize("released", [False, True])
def test_each_training_with_model_init_starts_again_and_averages(comm, released):
    parts = {"model_init": lambda: llama(), "args": arguments(shared_folder(comm))}
    if released:
        made = LocalSGDTrainer(**parts, train_dataset=sentences(), averaging=DILOCO)
    else:
        made = attach(Trainer(**parts, train_dataset=sentences()), DILOCO)
    ends = []
    for _ in range(2):
        made.train()
        ends.append(digest(made.model.state_dict()))
        assert alike(comm, made.model)
    assert ends[0] == ends[1]


def test_a_second_training_of_one_trainer_is_that_of_ddp(comm):
    ours, theirs = assert_like_ddp(comm, trainer)
    ours.train()
    theirs.train()
    assert_close(ours.model, theirs.model)


@pytest.mark.skipif(not hasattr(Trainer, "_run_epoch"), reason="it needs transformers 5")
def test_two_jobs_in_turn_train_each_sample_of_a_shared_run_once_per_epoch(comm):
    """The first leaves after three steps. The schedule follows the run, not the job."""
    folder, numbers, rates = shared_folder(comm), [], []
    for stop in (3, 0):
        options = {"max_steps": -1, "num_train_epochs": 2, "save_strategy": "steps"}
        options.update(logging_steps=1, warmup_steps=0, eval_strategy="steps", eval_steps=2)
        made = trainer(folder, data=sentences(24), parts={"callbacks": [StopAt(stop)]}, **options)
        batches = recorded(attach(made, partial(SharedDiLoCo, store=folder / "run", period=2)))
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            made.train()
        numbers += [row[0] for batch in batches for row in batch["input_ids"]]
        rates += [line["learning_rate"] for line in log_of(made) if "learning_rate" in line]
    assert sorted(it for own in comm.collect(numbers) for it in own) == sorted(2 * [*range(24)])
    assert max(rates[3:]) < 0.76 * rates[0]
    saved = LlamaForCausalLM.from_pretrained(folder / f"checkpoint-{made.state.global_step}")
    assert digest(saved.state_dict()) == digest(made.model.state_dict()) and alike(comm, saved)


@pytest.mark.skipif(not hasattr(Trainer, "_run_epoch"), reason="it needs transformers 5")
def test_a_shared_run_whose_epochs_were_rounded_up_continues(comm, monkeypatch, caplog):
    """5cfa8ccd wrote format 1, and began a run of 2 epochs for 1.5."""
    folder, numbers = shared_folder(comm), []
    for format, epochs, stop in ((1, 2, 2), (3, 1.5, 0)):
        monkeypatch.setattr("localsgd.sites.averager.FORMAT", format)
        options = {
            "max_steps": -1,
            "num_train_epochs": epochs,
            "parts": {"callbacks": [StopAt(stop)]},
        }
        made = trainer(folder, data=sentences(24), **options)
        batches = recorded(attach(made, partial(SharedDiLoCo, store=folder / "run", period=2)))
        made.train()
        numbers += [row[0] for batch in batches for row in batch["input_ids"]]
    assert sorted(it for own in comm.collect(numbers) for it in own) == sorted(2 * [*range(24)])
    assert ("continues for 2 epochs in all" in caplog.text) == (comm.rank == 0)


@pytest.mark.skipif(not hasattr(Trainer, "_run_epoch"), reason="it needs transformers 5")
def test_a_shared_run_lasts_a_part_of_an_epoch_and_evaluates_after_each(comm):
    folder = shared_folder(comm)
    options = {"max_steps": -1, "num_train_epochs": 2.5, "eval_strategy": "epoch"}
    made = trainer(folder, data=sentences(24), save_strategy="epoch", **options)
    attach(made, partial(SharedDiLoCo, store=folder / "run", period="auto"))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        made.train()
    assert made.averaged.merged_samples == 60
    assert [int(line["epoch"]) for line in log_of(made) if "eval_loss" in line] == [1, 2, 2]
    comm.barrier()
    assert len([*folder.glob("checkpoint-*/model.safetensors")]) == 3


@pytest.mark.skipif(not hasattr(Trainer, "_run_epoch"), reason="it needs transformers 5")
def test_a_site_says_that_max_steps_does_not_end_the_run(comm, caplog):
    folder = shared_folder(comm)
    made = trainer(folder, data=sentences(240), max_steps=2, warmup_steps=0)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        attach(made, partial(SharedDiLoCo, store=folder / "run")).train()
    assert made.state.global_step == 2
    assert ("this job leaves after max_steps=2" in caplog.text) == (comm.rank == 0)


def test_a_shared_run_names_the_version_that_it_needs(comm, monkeypatch):
    monkeypatch.setattr("localsgd.torch.distributed.versions.version", lambda package: "4.57.6")
    folder = shared_folder(comm)
    made = attach(trainer(folder), partial(SharedDiLoCo, store=folder / "run", period=2))
    with pytest.raises(RuntimeError, match="needs transformers 5.6 or later, got 4.57.6"):
        made.train()
    made.averaged.close()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"max_steps": 1000}, "the run has only"),
        ({"max_steps": 2, "warmup_steps": 1}, "the warm-up would take"),
    ],
)
@pytest.mark.skipif(not hasattr(Trainer, "_run_epoch"), reason="it needs transformers 5")
def test_a_length_that_a_shared_run_cannot_follow_is_refused(comm, options, words):
    folder = shared_folder(comm)
    made = trainer(folder, data=sentences(24), **options)
    with pytest.raises(ValueError, match=words):
        attach(made, partial(SharedDiLoCo, store=folder / "run")).train()


def test_other_ranks_wait_for_the_main_process(comm):
    folder = shared_folder(comm)
    args = arguments(folder)
    of_arguments = partial(args.main_process_first, local=False)
    for name, block in [("a", of_arguments), ("b", PartialState().main_process_first)]:
        with block():
            assert (folder / name).exists() == (comm.rank > 0)
            (folder / name).touch()
    assert (args.process_index, args.world_size) == (comm.rank, comm.size)


def test_a_rank_that_evaluates_alone_gets_an_error(comm):
    made = attach(trainer(shared_folder(comm)), DILOCO)
    with pytest.raises(MismatchError, match=r"evaluate\(\), which all ranks must call"):
        made.evaluate() if comm.rank == 0 else comm.barrier()


@pytest.mark.parametrize("name", ["learning_rate", "logging_steps", "seed"])
def test_ranks_with_different_arguments_each_get_an_error(comm, name):
    made = attach(trainer(shared_folder(comm), **{name: 2 + comm.rank}), DILOCO)
    with pytest.raises(MismatchError, match=f"{name}=2 on rank 0; .*{name}=3 on rank 1"):
        made.train()


def test_a_trainer_that_has_started_or_is_attached_is_refused(comm):
    made = trainer(shared_folder(comm), max_steps=1)
    made.train()
    with pytest.raises(ValueError, match=r"attach must come before train\(\)"):
        attach(made, DILOCO)
    with pytest.raises(ValueError, match="once for each trainer"):
        attach(attach(trainer(shared_folder(comm)), DILOCO), DILOCO)


def test_deepspeed_on_one_rank_is_an_error_on_all(comm):
    made = trainer(shared_folder(comm))
    made.args.deepspeed = None if comm.rank else "zero.json"
    with pytest.raises(MismatchError if comm.rank else ValueError, match=r"deepspeed must not be"):
        attach(made, DILOCO)


def test_fsdp1_is_refused(comm, monkeypatch):
    monkeypatch.setenv("ACCELERATE_USE_FSDP", "false")  # accelerate sets it
    config = {"version": 1, "sync_module_states": False}
    made = trainer(shared_folder(comm), fsdp=True, fsdp_config=config)
    with pytest.raises(ValueError, match=r"FSDP must be version 2.*dp_replicate_size"):
        attach(made, DILOCO)


def test_wrong_arguments_of_attach_are_named(comm):
    with pytest.raises(TypeError, match=r"attach needs a transformers.Trainer.*got a .*Llama"):
        attach(llama(), DILOCO)
    with pytest.raises(ValueError, match="gather must be one of"):
        attach(trainer(shared_folder(comm)), DILOCO, gather="mine")
    with pytest.raises(TypeError, match=r"averaging must return a method.*got a SGD"):
        attach(trainer(shared_folder(comm)), lambda optimizer: optimizer).train()
