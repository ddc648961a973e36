"""Gradients in few bits suit embeddings, whose rows have peaks, or differ greatly in size."""

from copy import deepcopy

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, kl_div, layer_norm

from localsgd.simulate import simulate
from localsgd.torch import AutoSGD

pytestmark = [pytest.mark.long, pytest.mark.ci]


def on_two_hosts(work):
    return simulate(work, workers=2, network="wan=1Gbit/s,1ms", step_time_s=1).results[0]


def test_a_table_of_logits_ends_near_the_entropy_of_its_source():
    """Exact gradients end 0.14 above it."""
    torch.manual_seed(0)
    source = (3 * torch.randn(256, 256)).softmax(1)
    symbols = torch.randint(256, (2, 300, 256))
    drawn = source.multinomial(10_000, replacement=True)
    targets = drawn[symbols, torch.randint_like(symbols, 10_000)]

    def work(comm):
        table = nn.Embedding.from_pretrained(torch.zeros(256, 256), freeze=False)
        inner = torch.optim.Adam(table.parameters(), 0.1)
        optimizer = AutoSGD(inner, model=table, comm=comm, settings={0: {"bits": 4}})
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, 300)
        for inputs, labels in zip(symbols[comm.rank], targets[comm.rank], strict=True):
            optimizer.zero_grad()
            cross_entropy(table(inputs), labels).backward()
            optimizer.step()
            schedule.step()
        return kl_div(table.weight.log_softmax(1), source, reduction="batchmean").item()

    assert on_two_hosts(work) < 0.2


@pytest.mark.parametrize("bits", [4, 2])
def test_a_tied_embedding_keeps_the_norm_of_its_gradient(bits):
    torch.manual_seed(0)
    start = nn.Sequential(nn.Embedding(4000, 64), nn.Linear(64, 64))
    nn.init.normal_(start[0].weight, std=0.02)
    # Most tokens are rare.
    batches = (4000 ** torch.rand(20, 2, 65) ** 2).long() - 1

    def loss_of(model, tokens):
        logits = layer_norm(model(tokens[:-1]), [64]) @ model[0].weight.T
        return cross_entropy(logits, tokens[1:])

    def work(comm):
        model = deepcopy(start)
        inner = torch.optim.AdamW(model.parameters(), 1e-3)
        optimizer = AutoSGD(inner, model=model, comm=comm, settings={0: {"bits": bits}})
        for batch in batches:
            optimizer.zero_grad()
            loss = sum(loss_of(model, tokens) for tokens in batch) / 2
            (exact,) = torch.autograd.grad(loss, model[0].weight)
            loss_of(model, batch[comm.rank]).backward()
            assert 0.9 < model[0].weight.grad.norm() / exact.norm() < 1.1
            optimizer.step()

    on_two_hosts(work)
