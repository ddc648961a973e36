"""GPT-2 with random weights, which trains with bfloat16 autocast and fused AdamW."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional


class Size(NamedTuple):
    """A model, the tokens of each worker's step, and how often a time is taken after a warm-up."""

    layers: int
    width: int
    vocabulary: int
    rows: int
    length: int
    turns: int


SIZES = {
    "tiny": Size(1, 64, 128, 2, 8, 1),
    "124M": Size(12, 768, 50304, 16, 512, 5),
    "1.3B": Size(24, 2048, 50304, 16, 512, 2),
}
_HEAD_WIDTH = 64


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention_in = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.attention_out = nn.Linear(width, width)
        self.feed_forward = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Tensor:
        heads = self.attention_in(x).unflatten(2, (3, -1, _HEAD_WIDTH))
        query, key, value = heads.permute(2, 0, 3, 1, 4)
        mixed = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.attention_out(mixed.transpose(1, 2).flatten(2))
        result: Tensor = x + self.feed_forward(x)
        return result


class GPT(nn.Module):
    def __init__(self, size: Size, device: torch.device) -> None:
        super().__init__()
        torch.manual_seed(0)
        with device:
            self.tokens = nn.Parameter(0.02 * torch.randn(size.vocabulary, size.width))
            self.positions = nn.Parameter(0.02 * torch.randn(size.length, size.width))
            self.blocks = nn.Sequential(*(Block(size.width) for _ in range(size.layers)))
            self.norm = nn.LayerNorm(size.width)

    def forward(self, rows: Tensor) -> Tensor:
        """The loss of tokens, shape ``(rows, length + 1)``."""
        with torch.autocast(rows.device.type, torch.bfloat16):
            x = functional.embedding(rows[:, :-1], self.tokens) + self.positions
            logits = functional.linear(self.norm(self.blocks(x)), self.tokens)
        return functional.cross_entropy(logits.flatten(0, 1).float(), rows[:, 1:].flatten())

    def new_optimizer(self) -> torch.optim.AdamW:
        return torch.optim.AdamW(self.parameters(), lr=1e-4, fused=True)
