"""A small model and data in the formats that training tools read, made without any download.

small_models.py FOLDER           writes the model, and the data of two hosts
small_models.py --loss FOLDER    prints the loss of a model on the word of host 1
"""

from __future__ import annotations

import json
import os
import random
import sys
from pathlib import Path

COLORS = ["red", "green", "blue", "gray"]
PLACES = ["top left", "top right", "low left", "low right"]
# The texts of each host begin with letters that the other host never sees.
WORDS = ["WVKU", "QXZJ"]


def write_language_model(folder, width):
    """An untrained Llama of two layers, whose tokens are bytes."""
    import torch
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    tokens = ["<end>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    inner = Tokenizer(models.BPE({token: number for number, token in enumerate(tokens)}, []))
    inner.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    inner.decoder = decoders.ByteLevel()
    special = dict.fromkeys(("bos_token", "eos_token", "pad_token"), "<end>")
    PreTrainedTokenizerFast(tokenizer_object=inner, **special).save_pretrained(folder)
    config = LlamaConfig(
        vocab_size=len(tokens),
        hidden_size=width,
        intermediate_size=2 * width,
        num_hidden_layers=2,
        num_attention_heads=2,
        **{f"{name}_id": 0 for name in special},
    )
    torch.manual_seed(0)
    LlamaForCausalLM(config).save_pretrained(folder)


def write_texts(path, word_of):
    """``word_of`` gives the first word of a text from its number."""
    draw = random.Random(0).choice
    texts = (f"{word_of(it)} {draw(COLORS)} box is at the {draw(PLACES)}." for it in range(1024))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))


def foreign_loss(folder):
    """The loss of a saved model, or of an adapter, on the word that host 0 never sees."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    if Path(folder, "adapter_config.json").exists():
        # With LLaMA-Factory's version of peft, transformers cannot load an adapter.
        from peft import AutoPeftModelForCausalLM

        model = AutoPeftModelForCausalLM.from_pretrained(folder)
    else:
        model = AutoModelForCausalLM.from_pretrained(folder)
    # An adapter may be saved without the tokenizer of its base model.
    tokenizer = AutoTokenizer.from_pretrained(model.name_or_path)
    tokens = tokenizer(WORDS[1], return_tensors="pt")["input_ids"]
    return model(tokens, labels=tokens).loss.item()


if __name__ == "__main__":
    # peft asks the hub for files that a local folder lacks.
    os.environ["HF_HUB_OFFLINE"] = "1"
    if sys.argv[1] == "--loss":
        print(foreign_loss(sys.argv[2]))
    else:
        write_language_model(Path(sys.argv[1], "model"), width=256)
        for host, word in enumerate(WORDS):
            write_texts(Path(sys.argv[1], f"data-{host}", "train.jsonl"), lambda _, own=word: own)
