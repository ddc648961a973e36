"""Small models and data in the formats that training tools read, made without any download.

small_models.py language FOLDER     small_models.py pictures FOLDER
"""

from __future__ import annotations

import json
import random
import sys
from pathlib import Path

COLORS = {"red": (220, 30, 30), "green": (30, 200, 30), "blue": (30, 30, 220), "gray": (99, 99, 99)}
PLACES = {"top left": (0, 0), "top right": (16, 0), "low left": (0, 16), "low right": (16, 16)}


def write_language_model(folder, width):
    """An untrained Llama of two layers, whose tokens are bytes."""
    import torch
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    tokens = ["<end>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    inner = Tokenizer(models.BPE({token: number for number, token in enumerate(tokens)}, []))
    inner.pre_tokenizer, inner.decoder = pre_tokenizers.ByteLevel(), decoders.ByteLevel()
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
    texts = (f"The {draw([*COLORS])} box is at the {draw([*PLACES])}." for _ in range(1024))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))


def write_pictures(folder):
    """Squares with captions, and the configuration of a CLIP for them."""
    from PIL import Image

    (folder / "model").mkdir(parents=True)
    rows = []
    for color, values in COLORS.items():
        for place, (left, top) in PLACES.items():
            picture, path = Image.new("RGB", (32, 32)), folder / f"{color} {place}.png"
            picture.paste(values, (left, top, left + 16, top + 16))
            picture.save(path)
            rows += [f"{path.resolve()}\t{color} at the {place}\n"] * 64
    (folder / "train.csv").write_text("".join(["filepath\ttitle\n", *rows]))
    vision = {"image_size": 32, "patch_size": 8, "layers": 2, "width": 64, "head_width": 32}
    text = {"context_length": 8, "vocab_size": 49408, "layers": 1, "width": 16, "heads": 2}
    config = {"model_cfg": {"embed_dim": 32, "vision_cfg": vision, "text_cfg": text}}
    (folder / "model" / "open_clip_config.json").write_text(json.dumps(config))


if __name__ == "__main__":
    kind, folder = sys.argv[1], Path(sys.argv[2])
    if kind == "pictures":
        write_pictures(folder)
    else:
        write_language_model(folder / "model", width=256)
        write_texts(folder / "data" / "train.jsonl")
