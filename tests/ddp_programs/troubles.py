"""Programs that wrap cannot help, or that go wrong in local steps; the argument names one."""

import sys
import time

import torch
import torch.distributed as dist
from habits import batches, network, plain, sgd, train
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel


def without_ddp():
    train(net := network(), sgd(net.parameters()))


def fsdp():
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    fully_shard(net := network(), mesh=init_device_mesh("cpu", (2,)))
    train(net, sgd(net.parameters()))


def fsdp1():
    from torch.distributed.fsdp import FullyShardedDataParallel

    model = FullyShardedDataParallel(network(), device_id=torch.device("cpu"))
    train(model, sgd(model.parameters()))


def zero():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DistributedDataParallel(network())
    train(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1))
    return model


def without_optimizer():
    model = DistributedDataParallel(network())
    for x, y in batches([0]):
        cross_entropy(model(x), y).backward()
        for param in model.parameters():
            param.data -= 0.1 * param.grad
        model.zero_grad()
    return model


def group_of_one():
    return plain(network(), process_group=[dist.new_group([0]), dist.new_group([1])][RANK])


def unknown_ddp():
    del DistributedDataParallel._remove_autograd_hooks
    torch.__version__ = "3.0.0"
    return plain(network())


def one_rank_unwrapped():
    """Rank 1 gets torch's own constructor back."""
    if RANK:
        DistributedDataParallel.__init__ = DistributedDataParallel.__init__.__wrapped__
    plain(network())


def stops_early():
    model = DistributedDataParallel(network())
    optimizer = sgd(model.parameters())
    for epoch in range(1 if RANK else 2):
        train(model, optimizer, epoch=epoch)


def stops_early_and_waits():
    stops_early()
    dist.barrier()  # the line of the wait


def waits_in_every_step():
    model = DistributedDataParallel(network())
    optimizer = sgd(model.parameters())
    for x, y in batches([0]):
        (loss := cross_entropy(model(x), y)).backward()
        optimizer.step(), optimizer.zero_grad()
        time.sleep(0.15 * RANK)
        dist.all_reduce(loss.detach())  # the line of the mean


def lowers_its_own_rate():
    """As a scheduler does that follows each rank's own loss."""
    model = DistributedDataParallel(network())
    optimizer = sgd(model.parameters())
    for epoch in range(5):
        train(model, optimizer, epoch=epoch)
        optimizer.param_groups[0]["lr"] /= 1 + (RANK and epoch == 1)


def resumes(steps):
    """As if each rank had loaded the checkpoint of its own disk, with so many steps."""
    optimizer = torch.optim.Adam((net := network()).parameters())
    for _ in range(steps[RANK]):
        for param in net.parameters():
            param.grad = torch.zeros_like(param)
        optimizer.step()
    train(DistributedDataParallel(net), optimizer)


def one_rank_resumes():
    resumes([2, 0])


def ranks_resume_at_different_steps():
    resumes([1, 2])


def pretrained():
    """All ranks have the same weights, except for one bias; prints how many values are sent."""
    torch.manual_seed(0)
    net, sent, send = torch.nn.Linear(100, 10), [], dist._broadcast_coalesced
    net.bias.data += RANK

    def counting(group, tensors, *others):
        sent.extend(tensor.numel() for tensor in tensors)
        send(group, tensors, *others)

    dist._broadcast_coalesced = counting
    DistributedDataParallel(net)
    print("sent", sent)
    return net


dist.init_process_group("gloo")
RANK = dist.get_rank()
if (trained := globals()[sys.argv[1]]()) is not None:
    torch.save(trained.state_dict(), f"state-{RANK}.pt")
dist.destroy_process_group()
