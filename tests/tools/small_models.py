"""A small model and data in the formats that training tools read, made without any download.

small_models.py FOLDER
"""

from __future__ import annotations

import json
import random
import sys
from pathlib import Path

COLORS = ["red", "green", "blue", "gray"]
PLACES = ["top left", "top right", "low left", "low right"]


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


def write_texts(path):
    draw = random.Random(0).choice
    texts = (f"The {draw(COLORS)} box is at the {draw(PLACES)}." for _ in range(1024))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))


if __name__ == "__main__":
    write_language_model(Path(sys.argv[1], "model"), width=256)
    write_texts(Path(sys.argv[1], "data", "train.jsonl"))
