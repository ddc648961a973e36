"""The trainers of TRL and sentence-transformers, compared with themselves under DDP."""

from __future__ import annotations

import warnings
from functools import partial

import pytest
import torch
from datasets import Dataset
from peft import LoraConfig
from sentence_transformers import (
    SentenceTransformer,
    SentenceTransformerTrainer,
    SentenceTransformerTrainingArguments,
)
from sentence_transformers.sentence_transformer.evaluation import TranslationEvaluator
from sentence_transformers.sentence_transformer.losses import (
    CachedMultipleNegativesRankingLoss,
    MultipleNegativesRankingLoss,
)
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import BertConfig, BertModel, PreTrainedTokenizerFast
from trl import DPOConfig, DPOTrainer, GRPOConfig, GRPOTrainer, SFTConfig, SFTTrainer

from frameworks.small import alike, digest, shared_folder
from frameworks.trainers import (
    WORDS,
    Collectives,
    StopAt,
    arguments,
    assert_like_ddp,
    llama,
    log_of,
    recorded,
)
from localsgd.frameworks import attach
from localsgd.frameworks.transformers import LocalSGDTrainer
from localsgd.torch import DiLoCo, LocalSGD

pytestmark = pytest.mark.filterwarnings("ignore", "error:workers wait")

ROWS = 24


def tokenizer():
    words = ["<pad>", "<end>", *(f"w{number}" for number in range(2, WORDS))]
    plain = Tokenizer(models.WordLevel({word: at for at, word in enumerate(words)}, "<pad>"))
    plain.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=plain, pad_token="<pad>", eos_token="<end>")


def texts(*columns):
    """Of one to five words; the first word of the first column is that of no other row."""

    def text(row, column):
        words = (2 + (row + 7 * column + 3 * at) % 30 for at in range(1 + (row + column) % 5))
        return "".join(f"w{word} " for word in words)

    rows = range(ROWS)
    return Dataset.from_dict({it: [text(row, at) for row in rows] for at, it in enumerate(columns)})


def sft(folder, adapters=False, **changed):
    parts = {"train_dataset": texts("prompt", "completion"), "processing_class": tokenizer()}
    if adapters:
        parts["peft_config"] = LoraConfig(r=2, target_modules=["q_proj", "v_proj"])
    return SFTTrainer(llama(), arguments(folder, SFTConfig, **changed), **parts)


def dpo(folder, **changed):
    # From a folder, where rank 0 also stores what it precomputes for all.
    if torch.distributed.get_rank() == 0:
        texts("prompt", "chosen", "rejected").save_to_disk(folder / "data")
    torch.distributed.barrier()
    parts = {
        "train_dataset": Dataset.load_from_disk(folder / "data"),
        "processing_class": tokenizer(),
    }
    return DPOTrainer(llama(), llama(), arguments(folder, DPOConfig, **changed), **parts)


def grpo(folder, kind=GRPOTrainer, groups=None, **parts):
    def reward(prompts, completions, **others):
        if groups is not None:
            groups.append({*prompts})
        return [float(sum(text.encode()) % 7) for text in completions]

    options = {"num_generations": 2, "max_completion_length": 3, "gradient_accumulation_steps": 1}
    parts.update(train_dataset=texts("prompt"), processing_class=tokenizer())
    args = arguments(folder, GRPOConfig, max_steps=5, **options)
    return kind(model=llama(), reward_funcs=reward, args=args, **parts)


def sentence(folder, kind=SentenceTransformerTrainer, loss=MultipleNegativesRankingLoss, **parts):
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    base = folder / "base"
    if torch.distributed.get_rank() == 0:
        BertModel(BertConfig(vocab_size=WORDS, num_hidden_layers=1, **sizes)).save_pretrained(base)
        tokenizer().save_pretrained(base)
    torch.distributed.barrier()
    model = SentenceTransformer(str(base), device="cpu")
    options = {"max_steps": -1, "num_train_epochs": 1, "ddp_find_unused_parameters": True}
    args = arguments(folder, SentenceTransformerTrainingArguments, learning_rate=0.01, **options)
    return kind(model=model, args=args, train_dataset=texts("a", "b"), loss=loss(model), **parts)


TRAINERS = {
    "SFT": sft,
    "SFT with LoRA": partial(sft, adapters=True),
    "SFT with packing": partial(sft, packing=True, packing_strategy="wrapped", max_length=6),
    "DPO": dpo,
    "DPO with precomputed references": partial(dpo, precompute_ref_log_probs=True),
    "DPO with a reference that follows": partial(dpo, sync_ref_model=True, ref_model_sync_steps=2),
    "GRPO": grpo,
    "sentence-transformers": sentence,
    "a cached loss": partial(
        sentence, loss=partial(CachedMultipleNegativesRankingLoss, mini_batch_size=1)
    ),
    "negatives from all workers": partial(
        sentence, loss=partial(MultipleNegativesRankingLoss, gather_across_devices=True)
    ),
}


@pytest.mark.parametrize("name", TRAINERS)
def test_a_warm_up_over_all_steps_is_ddp(comm, name):
    assert_like_ddp(comm, TRAINERS[name])


@pytest.mark.parametrize("make", [sft, dpo])
def test_a_local_step_has_no_collective_and_the_log_has_the_statistics_of_all(comm, make):
    def run(gather):
        made, counted = make(shared_folder(comm), max_steps=4, logging_steps=4), Collectives()
        made.add_callback(counted)
        attach(made, partial(LocalSGD, period=100), gather=gather).train()
        return made, [counted.in_step(step) for step in (2, 3, 4)]

    ours, none = run("auto")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        waiting, some = run("all")
    assert none == [0, 0, 0] and min(some) > 0
    assert digest(ours.model.state_dict()) == digest(waiting.model.state_dict())
    # Means over tokens differ a little, since each worker counts the same here.
    exact = {"loss", "num_tokens", "rewards/margins", "logps/chosen"}
    found, wanted = (
        {k: v for k, v in log_of(it)[0].items() if k in exact} for it in (ours, waiting)
    )
    assert "num_tokens" in found and found == pytest.approx(wanted, rel=1e-4, abs=1e-7)


def test_sft_with_lora_resumes_within_a_period(comm):
    def run(folder, stop=0, resume=None):
        made = sft(folder, adapters=True, optim="adamw_torch")
        made.add_callback(StopAt(stop))
        attach(made, partial(DiLoCo, period=3)).train(resume)
        return digest(made.model.state_dict())

    folder = shared_folder(comm)
    assert run(folder, stop=4) != run(folder, resume=True) == run(shared_folder(comm))


def test_grpo_keeps_the_generations_of_a_prompt_together_and_says_that_it_waits(comm):
    class Mine(LocalSGDTrainer, GRPOTrainer):
        pass

    groups = []
    made = grpo(shared_folder(comm), Mine, groups, averaging=partial(LocalSGD, period=100))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        made.train()
    assert [len(prompts) for prompts in groups] == [1] * 5 and alike(comm, made.model)
    assert sum("since GRPO compares" in str(it.message) for it in caught) == (comm.rank == 0)


def test_the_workers_of_sentence_transformers_get_different_samples_and_the_same_score(comm):
    class Mine(LocalSGDTrainer, SentenceTransformerTrainer):
        pass

    pairs = texts("a", "b")
    evaluator = TranslationEvaluator([*pairs["a"]], [*pairs["b"]])
    made = sentence(
        shared_folder(comm),
        Mine,
        averaging=partial(LocalSGD, period=2),
        evaluator=evaluator,
        eval_dataset=pairs,
    )
    batches = recorded(made)
    made.train()
    own = [row[0] for batch in batches for row in batch["a_input_ids"]]
    assert sorted(word for words in comm.collect(own) for word in words) == [*range(2, 2 + ROWS)]
    assert len({*comm.collect(made.evaluate()["eval_mean_accuracy"])}) == 1
