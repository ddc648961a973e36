"""The ways in which FSDP programs on two hosts with two ranks each save and load their state."""

import os
import socket
import struct
from contextlib import suppress
from datetime import timedelta

import fsdp_on_cpu  # noqa: F401
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed import fsdp
from torch.distributed.checkpoint import state_dict as states
from torch.distributed.checkpoint.optimizer import load_sharded_optimizer_state_dict
from torch.distributed.fsdp import FullyShardedDataParallel as FSDP  # noqa: N817
from torch.distributed.fsdp import StateDictType, _init_utils
from torch.distributed.fsdp._shard_utils import _create_chunk_sharded_tensor
from torch.distributed.tensor import distribute_tensor

CPU = torch.device("cpu")
WHOLE = states.StateDictOptions(full_state_dict=True)


def made(kind):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(7, 9), nn.Linear(9, 7))
    if kind == "fsdp2":
        net = fsdp.fully_shard(net)
    else:
        net = FSDP(net, device_id=CPU, use_orig_params=kind == "fsdp1")
    return net, torch.optim.Adam(net.parameters(), 0.01)


def trained(kind):
    """The last step has no round, so the hosts differ."""
    net, optimizer = made(kind)
    torch.manual_seed(RANK)
    for x in torch.randn(3, 4, 7):
        (net(x) - x).square().mean().backward()
        optimizer.step(), optimizer.zero_grad()
    return net, optimizer


def values(net, optimizer):
    """The weights and moments of this host."""
    weights, state = states.get_state_dict(net, optimizer, options=WHOLE)
    moments = [state["state"][name][it] for name in weights for it in ("exp_avg", "exp_avg_sq")]
    return torch.cat([it.flatten() for it in [*weights.values(), *moments]])


def state_of(*training):
    return dict(zip(("model", "adam"), states.get_state_dict(*training), strict=True))


def load_sharded(net, optimizer, folder):
    dcp.load(state := state_of(net, optimizer), checkpoint_id=folder)
    states.set_state_dict(
        net, optimizer, model_state_dict=state["model"], optim_state_dict=state["adam"]
    )


def at_once(saved, new, folder):
    dcp.save(state_of(*saved), checkpoint_id=folder)
    load_sharded(*new, folder)


def in_thread(saved, new, folder, **options):
    dcp.async_save(state_of(*saved), checkpoint_id=folder, **options).result()
    dist.barrier()
    load_sharded(*new, folder)


def in_process(saved, new, folder):
    kind = dcp.state_dict_saver.AsyncCheckpointerType.PROCESS
    in_thread(saved, new, folder, async_checkpointer_type=kind)
    for child in torch.multiprocessing.active_children():
        child.kill()


def whole_from_rank_0(saved, new, folder):
    weights, state = states.get_state_dict(*saved, options=WHOLE)
    options = states.StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    states.set_model_state_dict(new[0], {} if RANK else weights, options=options)
    states.set_optimizer_state_dict(*new, {} if RANK else state, options=options)


def as_lightning(saved, new, folder):
    with FSDP.state_dict_type(saved[0], StateDictType.SHARDED_STATE_DICT):
        state = {"model": saved[0].state_dict(), "adam": FSDP.optim_state_dict(*saved)}
        dcp.save(state, checkpoint_id=folder)
    with FSDP.state_dict_type(new[0], StateDictType.SHARDED_STATE_DICT):
        dcp.load(state := {"model": new[0].state_dict()}, checkpoint_id=folder)
        new[0].load_state_dict(state["model"])
        read = load_sharded_optimizer_state_dict(
            state["model"], "adam", dcp.FileSystemReader(folder)
        )
        new[1].load_state_dict(FSDP.optim_state_dict_to_load(*new, read["adam"]))


def of_first_host(saved, new):
    """Loads the weights, and returns the optimizer's state, as from a file."""
    both = [*states.get_state_dict(*saved, options=WHOLE)]
    dist.broadcast_object_list(both)
    new[0].load_state_dict(both[0])
    return both[1]


def scattered(saved, new, folder):
    state = of_first_host(saved, new)
    given = None if RANK else state
    new[1].load_state_dict(FSDP.scatter_full_optim_state_dict(given, new[0], optim=new[1]))


def cut_for_all_ranks(saved, new, folder):
    """As the files of single ranks from a job that has sharded over all."""
    state = of_first_host(saved, new)
    for moments in state["state"].values():
        for name in ("exp_avg", "exp_avg_sq"):
            moments[name] = _create_chunk_sharded_tensor(
                moments[name], RANK, 4, 1, dist.group.WORLD
            )
    new[1].load_state_dict(FSDP.optim_state_dict_to_load(*new, state))


def checkpoints():
    of_fsdp1 = at_once, as_lightning, scattered, cut_for_all_ranks
    routes = {
        "fsdp2": [at_once, in_thread, whole_from_rank_0],
        "fsdp1": [*of_fsdp1, whole_from_rank_0],
        "flat1": of_fsdp1,
    }
    if hasattr(dcp.state_dict_saver, "AsyncCheckpointerType"):
        routes["fsdp2"].append(in_process)
    found = {"saved": {}, "routes": {}}
    for kind, own in routes.items():
        saved = trained(kind)
        found["saved"][kind] = values(*saved)
        for route in own:
            route(saved, new := made(kind), name := f"{kind} {route.__name__}")
            found["routes"][name] = values(*new)
    return found


def bytes_between_hosts():
    """What the second host has received from the first, by Linux's counters. Collective."""
    own = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError, IndexError), socket.socket(fileno=os.dup(descriptor)) as connection:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136)
            ports = connection.getsockname()[1], connection.getpeername()[1]
            own[ports] = struct.unpack("Q", info[128:])[0]
    dist.all_gather_object(of_ranks := [None] * 4, own)
    first, second = of_ranks[0] | of_ranks[1], of_ranks[2] | of_ranks[3]
    return sum(count for (here, there), count in second.items() if (there, here) in first)


def distributed(weights):
    param = fsdp.fully_shard(nn.Linear(512, 512, bias=False, device="meta")).weight
    return distribute_tensor(weights, param.device_mesh, param.placements).full_tensor()


def synchronized(weights):
    # torch wants a GPU for this option.
    _init_utils._check_module_states_for_sync_module_states = lambda states: None
    net = nn.Linear(512, 512, bias=False)
    net.weight.data = weights
    net.register_buffer("scale", weights[0, :1].clone())
    state = FSDP(net, device_id=CPU, sync_module_states=True).state_dict()
    return state["weight"] * state["scale"]


def loading(load):
    """The models that cross the link, and whether they arrive: if only rank 0 has one, and all."""
    found = []
    for has_model in (RANK == 0, True):
        weights = torch.full((512, 512), float(has_model))
        # Quantized values that are stored as floats.
        weights[1, 1] = torch.nan if has_model else 0
        before = bytes_between_hosts()
        is_loaded = load(weights).nan_to_num(1).eq(1).all().item()
        found.append([(bytes_between_hosts() - before) / weights.nbytes, is_loaded])
    return found


def timeouts_s():
    net = FSDP(nn.Linear(4, 4), device_id=CPU)
    mesh = fsdp.fully_shard(nn.Linear(4, 4)).weight.device_mesh
    groups = net.process_group, mesh.get_group(0), mesh.get_group(1)
    return [it._get_backend(CPU).options._timeout.total_seconds() for it in groups]


# The process that saves imports this file.
if __name__ == "__main__":
    RANK = int(os.environ["RANK"])
    dist.init_process_group("gloo", timeout=timedelta(hours=2))
    found = {
        **checkpoints(),
        "distribute_tensor": loading(distributed),
        "sync_module_states": loading(synchronized),
        "timeouts_s": timeouts_s(),
    }
    torch.save(found, f"found-{RANK}.pt")
    dist.barrier()
