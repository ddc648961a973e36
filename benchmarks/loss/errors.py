"""The error of gradients in 4 and 2 bits, for one batch of whole pretrained models."""

from __future__ import annotations

import argparse
import inspect
from typing import Any

import numpy as np
import torch
import transformers
from torch import Tensor

from localsgd.comm.codecs.levels import Levels
from localsgd.core.options.gradient_pieces import HostPiece, layouts_of

MODELS = {
    "distilbert/distilgpt2": "CausalLM",
    "HuggingFaceTB/SmolLM2-135M": "CausalLM",
    "google-bert/bert-base-uncased": "MaskedLM",
    "google/vit-base-patch16-224": "ImageClassification",
    "microsoft/resnet-50": "ImageClassification",
}


def batch_for(name: str) -> tuple[Tensor, Tensor]:
    """Inputs and labels: two images of noise, or 256 tokens of code."""
    torch.manual_seed(0)
    if MODELS[name] == "ImageClassification":
        return torch.randn(2, 3, 224, 224), torch.tensor([3, 500])
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    text = " ".join(inspect.getsource(argparse).split())[:6000]
    tokens = torch.tensor(tokenizer(text)["input_ids"][:256]).view(4, 64)
    if MODELS[name] == "CausalLM":
        return tokens, tokens
    is_masked = torch.rand(tokens.shape) < 0.15
    return tokens.where(~is_masked, tokenizer.mask_token_id), tokens.where(is_masked, -100)


def norms_of(codec: Levels, exact: Tensor) -> list[float]:
    """Those of a gradient, of what is received, and of the error."""
    received = exact.contiguous().clone()
    for layout in layouts_of(codec, (tuple(exact.shape),), exact.itemsize):
        piece = HostPiece([received.numpy()], codec, layout, {0: 1.0})
        messages = np.zeros((1, piece.nbytes), np.uint8)
        piece.write(messages[0])
        piece.read(messages)
    return [float(values.square().sum().sqrt()) for values in (exact, received, received - exact)]


def main() -> None:
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    print("| model | 4 bits | norm | 2 bits | norm |\n|---|---|---|---|---|")
    for name, head in MODELS.items():
        kind: Any = getattr(transformers, f"AutoModelFor{head}")
        model = kind.from_pretrained(name, dtype=torch.float32)
        inputs, labels = batch_for(name)
        model(inputs, labels=labels).loss.backward()
        gradients = [param.grad for param in model.parameters() if param.grad.any()]
        cells = [name.split("/")[1]]
        for bits in (4, 2):
            norms = np.array([norms_of(Levels(bits), gradient) for gradient in gradients])
            exact, received, error = np.linalg.norm(norms, axis=0)
            worst = max(norms[:, 2] / norms[:, 0])
            cells += [f"{error / exact:.2f} ({worst:.2f})", f"{received / exact:.2f}"]
        print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
