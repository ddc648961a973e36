"""Sparse gradients are averaged as dense ones, and keep the rows that any worker has, as in DDP."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from localsgd.comm.communicator import Communicator
from localsgd.torch.device.forms import array_on


def check_sparse(gradient: Tensor, *, is_linked: bool) -> None:
    """Raises TypeError unless it has rows, as that of an embedding, and goes through the host."""
    if is_linked or not gradient.is_sparse or gradient.sparse_dim() != 1:
        raise TypeError(
            "only rows of embeddings can be averaged as sparse gradients, and not between GPUs, "
            f"got one of {gradient.layout} on {gradient.device}: pass sparse=False to the layer"
        )


def mean_of_sparse(group: Communicator, gradient: Tensor) -> Tensor:
    """The mean of the workers' gradients of an embedding. Collective."""
    check_sparse(gradient, is_linked=False)
    mean = gradient.cpu().to_dense()
    group.allreduce(array_on(mean).reshape(-1), "mean", label="gradients")
    return as_sparse(mean, rows_of_any(group, len(mean), gradient), gradient.device)


def rows_of_any(group: Communicator, count: int, gradient: Tensor | None) -> Tensor:
    """The numbers of the rows for which any worker has a gradient. Collective."""
    used = np.zeros(count, np.uint8)
    if gradient is not None:
        used[gradient._indices()[0].cpu().numpy() if gradient.is_sparse else ...] = 1
    group.allreduce(used, "max", label="rows of a sparse gradient")
    return torch.from_numpy(used).nonzero()[:, 0]


def as_sparse(mean: Tensor, rows: Tensor, device: torch.device) -> Tensor:
    """These rows of a dense gradient."""
    return torch.sparse_coo_tensor(
        rows[None], mean[rows], mean.shape, device=device, check_invariants=False, is_coalesced=True
    )
