"""The trial before local steps accepts the optimizers of libraries, and changes nothing."""

import warnings

import pytest
import torch
from torch import nn

from localsgd.torch.training.trial import obstacle_in

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    import bitsandbytes as bnb
    from torchao.optim import AdamW8bit
    from transformers.optimization import Adafactor


@pytest.mark.parametrize("kind", [bnb.optim.AdamW8bit, bnb.optim.Lion8bit, AdamW8bit, Adafactor])
def test_it_accepts(kind, monkeypatch):
    """As in a Trainer, bitsandbytes knows of the embedding, whose state is to have 32 bits."""
    model = nn.Embedding(128, 64)
    overrides = [(model, "weight", {"optim_bits": 32})]
    manager = bnb.optim.GlobalOptimManager.get_instance()
    monkeypatch.setattr(manager, "module_weight_config_triple", overrides)
    optimizer, weights, random = (
        kind(model.parameters()),
        model.weight.clone(),
        torch.get_rng_state(),
    )
    assert obstacle_in(optimizer) == ""
    assert model.weight.equal(weights) and torch.get_rng_state().equal(random)
    assert not optimizer.state and model.weight.grad is None
