"""Samples that come with Python or from Debian, shuffled once."""

from __future__ import annotations

import gzip
from functools import cache
from pathlib import Path
from pydoc_data.topics import topics
from typing import NamedTuple

import numpy as np
import torch
from chars import LEARNT, LIBRARY, source_of
from torch import Tensor
from torch.nn.functional import pad
from transformers import AutoTokenizer

ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
MODULES = LEARNT.split()[:16]
VOCABULARY = 1536
WHOLE_VOCABULARY = 50304
# Stands for all tokens outside of the vocabulary, and is not predicted.
UNKNOWN = 0
CONTEXT = 32
_FASHION = Path("/usr/share/datasets/fashion-mnist")


class Samples(NamedTuple):
    inputs: Tensor
    targets: Tensor

    def take(self, rows: Tensor | slice) -> Samples:
        return Samples(self.inputs[rows], self.targets[rows])

    def shuffled(self) -> Samples:
        random = torch.Generator().manual_seed(0)
        return self.take(torch.randperm(len(self.inputs), generator=random))


@cache
def text(kind: str, vocabulary: int = VOCABULARY) -> tuple[Samples, Tensor]:
    """Python's "code" or its "manual", and Pythia's numbers of the most frequent tokens."""
    if kind == "code":
        documents = [source_of(name, LIBRARY)[:30_000] for name in LEARNT.split()]
    else:
        # Some topics repeat paragraphs of others, which would then be in the held-out text.
        paragraphs = dict.fromkeys("\n\n".join(topics.values()).split("\n\n"))
        documents = [" ".join(paragraph.split()) + "\n" for paragraph in paragraphs]
    encoded = AutoTokenizer.from_pretrained("EleutherAI/pythia-14m")(documents)["input_ids"]
    tokens = torch.tensor([token for document in encoded for token in document])
    counts = tokens.bincount(minlength=WHOLE_VOCABULARY)
    counts[UNKNOWN] = -1
    frequent = counts.argsort(descending=True, stable=True)[: vocabulary - 1]
    kept = pad(frequent, (1, 0), value=UNKNOWN)
    numbers = torch.full_like(counts, UNKNOWN)
    numbers[kept] = torch.arange(vocabulary)
    rows = numbers[tokens].unfold(0, CONTEXT + 1, CONTEXT + 1)
    return Samples(rows[:, :-1], rows[:, 1:]).shuffled(), kept


def whole_text(kind: str) -> Samples:
    """As ``text``, with all tokens and Pythia's numbers."""
    samples, kept = text(kind, WHOLE_VOCABULARY)
    return Samples(kept[samples.inputs], kept[samples.targets])


@cache
def characters() -> Samples:
    """Python's code in ASCII, with single spaces between its words."""
    words = [word for name in LEARNT.split() for word in source_of(name, LIBRARY).split()]
    codes = torch.tensor(list(" ".join(words).encode("ascii", "replace")))
    rows = codes.unfold(0, CONTEXT + 1, CONTEXT + 1)
    return Samples(rows[:, :-1], rows[:, 1:]).shuffled()


@cache
def snippets() -> Samples:
    """Pieces of code of 16 tokens, and the numbers of their modules."""
    tokenizer = AutoTokenizer.from_pretrained(ENCODER)
    inputs = []
    targets = []
    for label, name in enumerate(MODULES):
        tokens = tokenizer(source_of(name, LIBRARY), verbose=False)["input_ids"]
        rows = torch.tensor(tokens[:6400]).unfold(0, 15, 15)
        inputs.append(pad(rows, (1, 0), value=tokenizer.cls_token_id))
        targets.append(torch.full([len(rows)], label))
    return Samples(torch.cat(inputs), torch.cat(targets)).shuffled()


@cache
def clothes() -> Samples:
    """The 10,000 test images of Fashion-MNIST, and their classes."""
    if not _FASHION.exists():
        raise SystemExit("the CNN needs its images: apt-get install dataset-fashion-mnist")

    def read(name: str, header_bytes: int) -> Tensor:
        content = gzip.decompress((_FASHION / f"t10k-{name}-ubyte.gz").read_bytes())
        return torch.tensor(np.frombuffer(content, np.uint8, offset=header_bytes))

    pixels = read("images-idx3", 16).view(-1, 1, 28, 28).float()
    pixels = (pixels - pixels.mean()) / pixels.std()
    return Samples(pixels.expand(-1, 3, -1, -1), read("labels-idx1", 8).long()).shuffled()
