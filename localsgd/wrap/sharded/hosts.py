"""The ranks of a sharded job: each host is one worker, and each of its ranks has one part."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh

from localsgd.comm import Workers, same_part
from localsgd.frameworks.patching import patched
from localsgd.torch.comm.backends import timeout_of
from localsgd.torch.training.copies import copy_differing
from localsgd.wrap import ranks
from localsgd.wrap.ddp import around
from localsgd.wrap.messages import say_once

TESTED_TORCH = "torch 2.6 to 2.14"


def refusal(need: str, remedy: str) -> ValueError:
    return ValueError(f"--shard-per-host needs {need}: {remedy}, or leave out that flag")


def replace(owner: Any, name: str, replacement: Callable[..., Any]) -> None:
    """Sends calls of torch to a function that gets the original first, or raises ValueError."""
    if not hasattr(owner, name):
        raise refusal(f"a version with {name}", f"install {TESTED_TORCH}")
    setattr(owner, name, around(getattr(owner, name), replacement))


def replace_all(
    replacements: Mapping[tuple[Any, str], Callable[..., Any]], entry: tuple[Any, str], tested: str
) -> None:
    """On several hosts, sends a library's calls to functions that get the original first.

    If it lacks one of them, nothing changes, except that its ``entry`` raises ValueError.
    """

    def refuse(*arguments: Any, **named: Any) -> None:
        raise refusal(f"a version with {missing[0]}", f"install {tested}")

    def call(replacement: Callable[..., Any], original: Any, /, *given: Any, **named: Any) -> Any:
        if dist.is_initialized() and not are_several():
            return original(*given, **named)
        return replacement(original, *given, **named)

    missing = [name for owner, name in replacements if not hasattr(owner, name)]
    for (owner, name), replacement in ({entry: refuse} if missing else replacements).items():
        setattr(owner, name, around(getattr(owner, name), partial(call, replacement)))


@cache
def are_several() -> bool:
    """Whether the job has several hosts; on one there is nothing to do. At first collective."""
    ranks.announce()
    ranks.require_all(have_met=False)
    return len(ranks.world().topology.hosts) > 1


@cache
def workers() -> Workers:
    """At first collective. Raises ValueError unless hosts have equally many, consecutive ranks."""
    world = ranks.world()
    hosts = [[*it] for it in world.topology.hosts]
    count = len(hosts[0])
    if hosts != [[*range(first, first + count)] for first in range(0, world.size, count)]:
        need = f"equally many consecutive ranks on each host, got {hosts}"
        raise refusal(need, "start the same number of processes everywhere")
    made = Workers.of(count, world)
    same_part(made)
    say_once(
        f"the model is sharded within each of {len(hosts)} hosts, so each rank holds 1/{count} of "
        f"it: {len(hosts)} times as much as if it were sharded over all {world.size} ranks",
        logging.INFO,
    )
    return made


@cache
def mesh_of(device_type: str) -> DeviceMesh:
    """Hosts by the ranks of a host. At first collective."""
    grid = torch.arange(ranks.world().size, device="cpu").view(workers().size, -1)
    with keeping_timeout():
        return DeviceMesh(device_type, grid, mesh_dim_names=("dp_replicate", "dp_shard"))


def is_grid(mesh: DeviceMesh) -> bool:
    """Whether a mesh has the ranks of each host in one row."""
    rows = [[*it] for it in ranks.world().topology.hosts]
    return bool(mesh.mesh.tolist() == rows)


@cache
def across(device_type: str) -> dist.ProcessGroup:
    """The ranks with this rank's part, for tensors on a type of device. At first collective."""
    if torch.device(device_type) in dist.group.WORLD._device_types:  # type: ignore[union-attr]
        return mesh_of(device_type).get_group(0)
    # NCCL cannot send shards that are offloaded to the CPU.
    columns = [[*it] for it in zip(*ranks.world().topology.hosts, strict=True)]
    with keeping_timeout():
        groups: list[dist.ProcessGroup] = [dist.new_group(it, backend="gloo") for it in columns]
    return groups[workers().part]


def keeping_timeout() -> AbstractContextManager[None]:
    """A block in which new groups wait at least as long as the program's; a mesh has no option."""
    c10d = dist.distributed_c10d
    default, allowed = c10d._get_default_timeout, timeout_of(c10d.group.WORLD)
    return patched(c10d, _get_default_timeout=lambda backend: max(allowed, default(backend)))


def require_all_ranks(count: int) -> None:
    if count != (size := ranks.world().size):
        need = f"data parallelism over all {size} ranks, got a model on {count}"
        raise refusal(need, "turn off tensor, pipeline and expert parallelism")


def copy_from_first(shards: Iterable[Tensor]) -> None:
    """Gives all hosts the same model, also if each rank has another seed. Collective."""
    copy_differing({str(number): _bytes_of(it) for number, it in enumerate(shards)}, workers())


def copy_to_first_ranks(tensors: Iterable[Tensor]) -> None:
    """Gives the first rank of each host what rank 0 has, unless it has it. Collective for these."""
    if workers().part == 0:
        copy_from_first(tensors)


def _bytes_of(tensor: Tensor) -> Tensor:
    """Quantized weights may be stored as floats, among which NaN must be copied, too."""
    is_plain = type(tensor.data) is Tensor and tensor.is_contiguous() and tensor.numel() > 0
    return tensor.data.view(-1).view(torch.uint8) if is_plain else tensor
