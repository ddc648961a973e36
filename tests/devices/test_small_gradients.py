"""Small gradients that are neighbors share their copies to the host and back."""

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

import localsgd.torch as ours
from support.accelerator import on_devices


class CrossingCopies(TorchDispatchMode):
    """Records the direction of each copy between the host and a device."""

    def __init__(self):
        super().__init__()
        self.directions = []

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        if operation is torch.ops.aten.copy_.default and args[0].is_cpu != args[1].is_cpu:
            self.directions.append("down" if args[0].is_cpu else "up")
        return operation(*args, **kwargs or {})


def averaging(tensors, comm, device):
    model = nn.ParameterList(tensors).to(device)
    inner = torch.optim.SGD(model.parameters())
    return model, ours.LocalSGD(inner, 4, comm=comm, model=model, warmup_steps=8)


def test_200_small_gradients_take_one_copy_each_way():
    def body(comm, device):
        model, optimizer = averaging([torch.zeros(3) for _ in range(200)], comm, device)
        with optimizer.no_sync():
            sum(param.sum() for param in model).backward()
        with CrossingCopies() as copies:
            optimizer.gradients.average()
        return copies.directions

    assert on_devices(2, body) == [["down", "up"]] * 2


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64])
def test_each_gradient_gets_its_own_mean_among_large_permuted_and_unused_ones(dtype):
    shapes = [(2, 3), (), (300, 300), (4,), (0,), (5,), (2, 3, 2, 2), (3, 2), (7,), (2,), (3,)]
    permuted, used_by_one, unused = 6, 3, 9

    def pattern(number):
        count = torch.Size(shapes[number]).numel()
        return ((torch.arange(count) + number) % 32).reshape(shapes[number]).to(dtype)

    def body(comm, device):
        tensors = [torch.zeros(shape, dtype=dtype) for shape in shapes]
        tensors[permuted] = tensors[permuted].to(memory_format=torch.channels_last)
        model, _optimizer = averaging(tensors, comm, device)
        used = {*range(len(shapes))} - {unused, used_by_one if comm.rank else unused}
        params = [model[number] for number in used]
        gradients = [((1 + 2 * comm.rank) * pattern(number)).to(device) for number in used]
        torch.autograd.backward(params, gradients)
        return [None if param.grad is None else param.grad.cpu() for param in model]

    wanted = [2 * pattern(number) for number in range(len(shapes))]
    wanted[used_by_one] = pattern(used_by_one) / 2
    wanted[unused] = None
    for found in on_devices(2, body):
        torch.testing.assert_close(found, wanted, rtol=0, atol=0)
