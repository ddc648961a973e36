"""With gradients in few bits, all batches of a step count alike, also without ``no_sync``."""

import io
from contextlib import nullcontext

import pytest
import torch
from torch import nn

from localsgd import run_threads
from localsgd.torch import AutoSGD
from support.rounded_gradients import assert_counted_alike, batch_of
from support.watchdog import WAIT_S

pytestmark = pytest.mark.main


def gradient_after(take_step):
    """Of the second step on two hosts, which must have the same bits."""

    def work(comm):
        model = nn.Embedding(64, 64)
        inner = torch.optim.SGD(model.parameters(), 0.1)
        optimizer = AutoSGD(inner, model=model, comm=comm, settings={0: {"bits": 2}})

        def backward(number):
            model(torch.arange(64)).backward(torch.tensor(batch_of(comm.rank, number)))

        for _ in range(2):
            model.zero_grad(set_to_none=False)
            take_step(optimizer, backward, comm.rank)
        # torch warns of hooks that it cannot save.
        torch.save(model.weight, io.BytesIO())
        return model.weight.grad.numpy().copy()

    first, second = run_threads(2, work, hosts="1+1", deadline_s=WAIT_S)
    assert first.tobytes() == second.tobytes()
    return first


@pytest.mark.parametrize("every", [1, 2, 24])
def test_batches_count_alike_and_only_several_averages_get_advice(every, caplog):
    def take_step(optimizer, backward, rank):
        for number in range(24):
            with optimizer.no_sync() if (number + 1) % every else nullcontext():
                backward(number)
        optimizer.step()

    batches = [(batch_of(0, number) + batch_of(1, number)) / 2 for number in range(24)]
    assert_counted_alike(gradient_after(take_step), batches)
    assert caplog.text.count("With optimizer.no_sync()") == (every < 24)


def test_each_pass_has_its_own_weights():
    def take_step(optimizer, backward, rank):
        for number in range(8):
            optimizer.record_samples(int(number % 2 == rank))
            backward(number)
        optimizer.step()

    assert_counted_alike(gradient_after(take_step), [batch_of(n % 2, n) for n in range(8)])


def test_a_worker_that_skips_the_last_pass_gets_the_sum_of_the_other():
    def take_step(optimizer, backward, rank):
        backward(0)
        if rank:
            optimizer.skip_step()
        else:
            backward(1)
            optimizer.step()

    batches = [(batch_of(0, 0) + batch_of(1, 0)) / 2, batch_of(0, 1)]
    assert_counted_alike(gradient_after(take_step), batches)


def test_a_layer_outside_of_the_optimizer_accumulates_across_its_steps(caplog):
    def work(comm):
        model = nn.Sequential(nn.Embedding(64, 64), nn.PReLU(64, init=1.0))
        nn.init.ones_(model[0].weight)
        inner = torch.optim.SGD(model[1].parameters(), 0.0)
        optimizer = AutoSGD(inner, model=model, comm=comm, settings={0: {"bits": 2}})
        for number in range(24):
            optimizer.zero_grad()
            model(torch.arange(64)).backward(torch.tensor(batch_of(comm.rank, number)))
            optimizer.step()
        return model[0].weight.grad.numpy().copy()

    batches = [(batch_of(0, number) + batch_of(1, number)) / 2 for number in range(24)]
    assert_counted_alike(run_threads(2, work, hosts="1+1", deadline_s=WAIT_S)[0], batches)
    assert "no_sync" not in caplog.text
