"""Sharded programs on two hosts; the arguments name some."""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard


def muon():
    """The cosine between its first step and that on the gathered gradient.

    DTensor divides Muon's products among all ranks, and takes the hosts for equal.
    """
    torch.manual_seed(9)
    net = nn.Linear(64, 256, bias=False)
    first = net.weight.detach().clone()
    optimizer = torch.optim.Muon(fully_shard(net).parameters(), 0.01, weight_decay=0)
    torch.manual_seed(RANK)
    cosines = []
    for x in torch.randn(3, 64, 64):
        optimizer.zero_grad()
        (net(x) - torch.randn(64, 256)).square().mean().backward()
        if not cosines:
            whole = nn.Parameter(first.clone())
            of_whole = torch.optim.Muon([whole], 0.01, weight_decay=0)
        whole.grad = net.weight.grad.full_tensor()
        optimizer.step(), of_whole.step()
        moves = [(it - first).flatten() for it in (net.weight.full_tensor(), whole)]
        cosines.append(torch.cosine_similarity(*moves, 0).item())
    return min(cosines)


class Adam(torch.optim.AdamW):
    """Not being torch's, it has its steps watched, in which ZeRO communicates within the host."""


def offloaded(stage, steps=12):
    """The weights after ZeRO has moved its master weights away and back, as for generating."""
    import deepspeed

    # Stage 3 moves the state of only this class, which needs a compiler.
    deepspeed.ops.adam.fused_adam.FusedAdam = Adam
    torch.manual_seed(9)
    net = nn.Linear(32, 32, bias=False)
    config = {
        "train_micro_batch_size_per_gpu": 8,
        "bf16": {"enabled": True},
        "zero_optimization": {"stage": stage, "reduce_bucket_size": 5000},
        "zero_allow_untested_optimizer": True,
    }
    config["zero_optimization"]["allgather_bucket_size"] = 5000
    engine, *_ = deepspeed.initialize(
        model=net, optimizer=Adam(net.parameters(), 0.01), config=config
    )
    torch.manual_seed(RANK)
    for step, x in enumerate(torch.randn(steps, 8, 32).bfloat16()):
        engine.backward((engine(x) - x).square().mean())
        engine.step()
        if step == 1:
            kinds = deepspeed.runtime.zero.offload_config.OffloadStateTypeEnum
            engine.optimizer.offload_states(include=[kinds.hp_params])
            engine.optimizer.reload_states()
    with deepspeed.zero.GatheredParameters([net.weight]):
        return net.weight.detach().clone()


def offloaded_2():
    return offloaded(2)


def offloaded_3():
    return offloaded(3)


def offloaded_unnoticed():
    """With a fault in wrap: its rounds keep writing to the memory that ZeRO has given up."""
    sys.modules["localsgd.wrap.sharded.zero"]._Partitions._point_pieces_at = lambda *_: None
    return offloaded(2, steps=23)


def converted():
    """ZeRO partitions a model that exists already, as it does the adapters of LoRA.

    Returns the weights after a round, for what the program has done before it; and after a write.
    """
    import deepspeed

    gathering = deepspeed.zero.GatheredParameters
    zero = {"stage": 3, "reduce_bucket_size": 5000, "gather_16bit_weights_on_model_save": True}
    config = {"train_micro_batch_size_per_gpu": 8, "zero_optimization": zero}

    def read(engine):
        with gathering([engine.module.weight]):
            return engine.module.weight.detach().clone()

    actions = {
        "nothing": lambda engine: None,
        "read": read,
        "saved": lambda engine: engine.save_16bit_model("saved"),
    }
    weights = {}
    for name, action in actions.items():
        torch.manual_seed(RANK)
        net = nn.Linear(32, 32, bias=False)
        optimizer = torch.optim.AdamW(net.parameters(), 0.01)
        engine, *_ = deepspeed.initialize(model=net, optimizer=optimizer, config=config)
        for step, x in enumerate(torch.randn(4, 8, 32)):
            engine.backward((engine(x) - x).square().mean())
            engine.step()
            if step == 1:
                action(engine)
        weights[name] = read(engine)
    with gathering([net.weight], modifier_rank=0):
        if RANK == 0:
            net.weight.data.fill_(5)
    return {**weights, "written": read(engine)}


RANK = int(os.environ["RANK"])
dist.init_process_group("gloo")
if "deepspeed" in sys.modules:
    sys.modules["deepspeed"].init_distributed("gloo", auto_mpi_discovery=False)
torch.save({name: globals()[name]() for name in sys.argv[1:]}, f"figures-{RANK}.pt")
dist.barrier()
