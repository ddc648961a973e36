"""The first equation for the habits of a loop: synchronous steps equal those of one process."""

from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial

import pytest
import torch

from localsgd import run_threads
from localsgd.torch import AutoSGD, LocalSGD
from support.model_zoo import build

pytestmark = pytest.mark.main

STEPS = 6
METHODS = {
    "AutoSGD": partial(AutoSGD, settings={}),
    "warm-up": partial(LocalSGD, period=4, warmup_steps=100),
}


@dataclass(frozen=True)
class Loop:
    """
    Attributes:
        skipped: the steps in which rank 0 has no batch.
        overflow: a step in which the loss of rank 1 is infinite.
    """

    skipped: tuple[int, ...] = ()
    is_uneven: bool = False
    clips: bool = False
    has_scaler: bool = False
    overflow: int | None = None
    passes: int = 1
    divides: bool = False
    samples: tuple[int, int] | None = None
    gradients: str = "backward"

    def weight(self, step, rank):
        if rank == 0 and step in self.skipped:
            return 0
        return self.samples[rank] if self.samples else 1


LOOPS = {
    "skip, clip": Loop(skipped=(0, 3), clips=True),
    "skip, scaler": Loop(skipped=(1,), has_scaler=True),
    "skip, scaler, clip": Loop(skipped=(2,), has_scaler=True, clips=True),
    "skip in an overflow": Loop(skipped=(2,), has_scaler=True, overflow=2),
    "skip, micro-batches": Loop(skipped=(2,), divides=True),
    "uneven, clip": Loop(skipped=(4, 5), is_uneven=True, clips=True),
    "uneven, scaler": Loop(skipped=(4, 5), is_uneven=True, has_scaler=True),
    "samples, two passes": Loop(passes=2, samples=(2, 14)),
    "autograd.grad": Loop(gradients="autograd", samples=(2, 14)),
    "autograd.grad, skip": Loop(gradients="autograd", skipped=(2,), divides=True),
    "no_sync, overflow": Loop(gradients="no_sync", has_scaler=True, overflow=2),
}


def clip(trainee):
    torch.nn.utils.clip_grad_norm_(trainee.params, 0.05)


def one_process(loop):
    trainee = build("outside")
    optimizer = torch.optim.SGD(trainee.params, lr=0.1, momentum=0.5)
    for step in range(STEPS):
        optimizer.zero_grad()
        weights = [loop.weight(step, rank) for rank in (0, 1)]
        for rank, weight in enumerate(weights):
            share = weight / sum(weights) / (2 if loop.divides else 1)
            for number in range(loop.passes):
                (share * trainee.loss(step + 10 * number, rank)).backward()
        if loop.clips:
            clip(trainee)
        if step != loop.overflow:
            optimizer.step()
    return [param.detach() for param in trainee.params]


def take_step(loop, trainee, optimizer, scaler, step):
    rank = optimizer.comm.rank
    optimizer.zero_grad()
    if loop.samples:
        optimizer.record_samples(loop.samples[rank])
    for number in range(loop.passes):
        loss = scaler.scale(trainee.loss(step + 10 * number, rank))
        if (step, rank) == (loop.overflow, 1):
            loss = loss * torch.inf
        if loop.gradients == "autograd":
            gradients = torch.autograd.grad(loss, trainee.params)
            for param, gradient in zip(trainee.params, gradients, strict=True):
                param.grad = gradient
        else:
            with optimizer.no_sync() if loop.gradients == "no_sync" else nullcontext():
                loss.backward()
    if loop.clips:
        scaler.unscale_(optimizer)
        clip(trainee)
    scaler.step(optimizer, **({"micro_batches": 2} if loop.divides else {}))
    scaler.update()


def train(loop, method, comm):
    trainee = build("outside")
    inner = torch.optim.SGD(trainee.params, lr=0.1, momentum=0.5)
    optimizer = METHODS[method](inner, model=trainee.model, comm=comm)
    # The scale grows within these steps, so workers must also agree on when.
    scaler = torch.amp.GradScaler("cpu", 1024.0, growth_interval=2, enabled=loop.has_scaler)
    with optimizer.uneven() if loop.is_uneven else nullcontext():
        for step in range(STEPS):
            if loop.weight(step, comm.rank):
                take_step(loop, trainee, optimizer, scaler, step)
            elif not loop.is_uneven:
                optimizer.skip_step()
    return [param.detach() for param in trainee.params]


@pytest.mark.parametrize(("name", "method"), [(name, it) for name in LOOPS for it in METHODS])
def test_a_loop_equals_one_process(name, method):
    first, second = run_threads(2, partial(train, LOOPS[name], method))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    # Sums in another order round differently.
    torch.testing.assert_close(first, one_process(LOOPS[name]), rtol=2e-5, atol=2e-6)


def test_a_worker_cannot_skip_the_first_step_of_its_scaler():
    with pytest.raises(ValueError, match="cannot skip its first step"):
        run_threads(2, partial(train, Loop(skipped=(0,), has_scaler=True), "AutoSGD"))
