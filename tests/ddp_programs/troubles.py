"""Programs that wrap cannot help, or that go wrong in local steps; the argument names one."""

import os
import signal
import sys
import time
from datetime import timedelta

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


def averages_by_hand():
    model = DistributedDataParallel(net := network())
    for param in net.parameters():
        param.register_post_accumulate_grad_hook(lambda it: dist.all_reduce(it.grad))
    train(net, sgd(net.parameters()))
    return model


def is_killed():
    model = plain(network())
    dist.barrier()
    if RANK:
        os.kill(os.getpid(), signal.SIGKILL)
    dist.all_reduce(torch.ones(1))
    return model


def allows_two_hours():
    plain(network())
    patience = sys.modules["localsgd.wrap.ranks"].world()._setting.patience
    print(f"deadline {patience.fail_after_s(0):.0f}")


def resumes_with_sgd(rates=(0.1, 0.1)):
    """SGD does not count its steps."""
    optimizer = torch.optim.SGD((net := network()).parameters(), rates[RANK], momentum=0.9)
    return train(DistributedDataParallel(train(net, optimizer)), optimizer)


def resumes_with_sgd_at_other_rates():
    resumes_with_sgd((0.1, 0.05))


def resumes_with_other_scales():
    model, scaler = DistributedDataParallel(network()), torch.amp.GradScaler("cpu", 8.0 + 8 * RANK)
    optimizer = sgd(model.parameters())
    for x, y in batches([0]):
        scaler.scale(cross_entropy(model(x), y)).backward()
        scaler.step(optimizer), scaler.update(), optimizer.zero_grad()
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
    print("imported", *(it[9:] for it in sys.modules if it.startswith("localsgd.")))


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


dist.init_process_group("gloo", timeout=timedelta(hours=2))
RANK = dist.get_rank()
if (trained := globals()[sys.argv[1]]()) is not None:
    torch.save(trained.state_dict(), f"state-{RANK}.pt")
dist.destroy_process_group()
