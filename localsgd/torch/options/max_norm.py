"""Finds embeddings with ``max_norm``, whose forward pass shortens the rows that it reads.

Their weights differ between ranks even under DDP, and already before the first step.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from torch import Tensor
from torch.nn import Embedding, EmbeddingBag, Module


def tables_with_max_norm(params: Mapping[str, Tensor], models: Iterable[Module]) -> list[str]:
    """The names of the parameters that are the weights of such an embedding in these models."""
    layers = (layer for model in models for layer in model.modules())
    tables = (layer for layer in layers if isinstance(layer, Embedding | EmbeddingBag))
    weights = {id(table.weight) for table in tables if table.max_norm is not None}
    return [name for name, param in params.items() if id(param) in weights]
