"""A training whose host runs ahead of its device, and whose results have the same bits anywhere."""

import torch
import torch.distributed as dist
from torch import nn


def keep_busy(device, ms):
    """Delays the current stream of a GPU. The simulated device always lags as far as it can."""
    if torch.device(device).type == "cuda":
        torch.cuda._sleep(round(ms * 2e6))


class Delayed(torch.autograd.Function):
    """The identity, whose gradient takes the device a few milliseconds."""

    @staticmethod
    def forward(context, values):
        return values.view_as(values)

    @staticmethod
    def backward(context, gradient):
        keep_busy(gradient.device, 3)
        return gradient.clone()


class Exact(nn.Module):
    """Its gradient is weight - target, so rates that are powers of two leave nothing to round."""

    def __init__(self, shapes=((300, 70), (64, 96), (513,))):
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        self.weights = nn.ParameterList(torch.randn(shape, generator=generator) for shape in shapes)

    def forward(self, targets):
        return sum(map(self.distance, self.weights, targets))

    def distance(self, weight, target):
        return ((Delayed.apply(weight) - target).square() * 0.5).sum().float()


def batches_for(model, rank):
    """Three lists of targets, which are on the device before training begins."""
    generator = torch.Generator().manual_seed(1 + rank)
    return [
        [torch.randn(param.shape, generator=generator).to(param) for param in model.parameters()]
        for _ in range(3)
    ]


def train(model, optimizer, batches, steps):
    """Takes the steps of a range; nothing here waits for the device."""
    for step in steps:
        optimizer.zero_grad()
        model(batches[step % 3]).backward()
        keep_busy(batches[0][0].device, 3)
        optimizer.step()


def weights_of(model):
    return torch.cat([param.detach().cpu().double().flatten() for param in model.parameters()])


def average_by_hand(tensors):
    for tensor in tensors:
        total = tensor.detach().cpu().contiguous().clone()
        dist.all_reduce(total)
        tensor.detach().copy_(total / dist.get_world_size())


def assert_same_bits(found, wanted):
    torch.testing.assert_close(found, wanted, rtol=0, atol=0)
