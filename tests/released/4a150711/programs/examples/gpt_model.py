"""A GPT in plain PyTorch, written for one process.

It is a decoder-only transformer with pre-normalization and tied embeddings. Sources: Radford et
al., Language Models are Unsupervised Multitask Learners (2019), for the architecture and the
initial values; Dao et al., FlashAttention (arXiv 2205.14135), which
``scaled_dot_product_attention`` uses where it is available.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn import functional


@dataclass(frozen=True)
class Shape:
    """The size of a GPT.

    Attributes:
        letters: the size of the vocabulary.
        context: the maximum length of the context.
        width: the embedding size; a multiple of ``heads``.
        heads, layers: the numbers of attention heads and layers.
    """

    letters: int
    context: int = 64
    width: int = 64
    heads: int = 4
    layers: int = 2


class Layer(nn.Module):
    """Causal self-attention, then a feed-forward network."""

    def __init__(self, shape: Shape) -> None:
        super().__init__()
        width, self.heads = shape.width, shape.heads
        self.before_attention = nn.LayerNorm(width, bias=False)
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.attended = nn.Linear(width, width, bias=False)
        self.before_network = nn.LayerNorm(width, bias=False)
        self.up = nn.Linear(width, 4 * width, bias=False)
        self.down = nn.Linear(4 * width, width, bias=False)

    def forward(self, hidden: Tensor) -> Tensor:
        count, length, width = hidden.shape
        cut = (count, length, 3, self.heads, width // self.heads)
        q, k, v = self.qkv(self.before_attention(hidden)).view(cut).permute(2, 0, 3, 1, 4)
        mixed = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        hidden = hidden + self.attended(mixed.transpose(1, 2).reshape(hidden.shape))
        grown: Tensor = self.down(functional.gelu(self.up(self.before_network(hidden))))
        return hidden + grown


class GPT(nn.Module):
    """Predicts the next letter at each position of a window."""

    def __init__(self, shape: Shape) -> None:
        super().__init__()
        self.shape = shape
        self.letters = nn.Embedding(shape.letters, shape.width)
        self.places = nn.Embedding(shape.context, shape.width)
        self.layers = nn.ModuleList(Layer(shape) for _ in range(shape.layers))
        self.norm = nn.LayerNorm(shape.width, bias=False)
        for name, param in self.named_parameters():
            if param.dim() >= 2:
                # Keeps the sum over all residual layers as large as their input.
                adds = name.endswith(("attended.weight", "down.weight"))
                nn.init.normal_(param, std=0.02 / (2 * shape.layers) ** 0.5 if adds else 0.02)

    def forward(self, windows: Tensor) -> Tensor:
        """Scores of shape ``(n, length, letters)`` for windows ``(n, length)`` of numbers."""
        places = torch.arange(windows.shape[1], device=windows.device)
        hidden = self.letters(windows) + self.places(places)
        for layer in self.layers:
            hidden = layer(hidden)
        return functional.linear(self.norm(hidden), self.letters.weight)

    def loss(self, windows: Tensor) -> Tensor:
        """The mean cross-entropy, in nats, of all letters except the first of each window."""
        scores = self(windows[:, :-1])
        return functional.cross_entropy(scores.flatten(0, 1), windows[:, 1:].flatten())

    def groups(self, decay: float) -> list[dict[str, Any]]:
        """Parameter groups for an optimizer, with weight decay only for matrices."""
        matrices = [param for param in self.parameters() if param.dim() >= 2]
        scales = [param for param in self.parameters() if param.dim() < 2]
        return [
            {"params": matrices, "weight_decay": decay},
            {"params": scales, "weight_decay": 0.0},
        ]

    @torch.no_grad()
    def write(self, start: list[int], count: int, seed: int = 0) -> list[int]:
        """Generates ``count`` letters after ``start``; returns all as numbers."""
        random, written = torch.Generator().manual_seed(seed), list(start)
        for _ in range(count):
            window = torch.tensor([written[-self.shape.context :]])
            likely = torch.softmax(1.5 * self(window)[0, -1].float(), 0)
            written.append(int(torch.multinomial(likely, 1, generator=random)))
        return written


def shard(model: GPT, ranks: int) -> None:
    """Divides the model among the ranks of each worker (FSDP2)."""
    if not dist.is_initialized():
        dist.init_process_group(
            "gloo", init_method="localsgd://"
        )  # localsgd: also without torchrun
    shape = (dist.get_world_size() // ranks, ranks)
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("worker", "shard"))
    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh["shard"])
