"""The ranks of a sharded job: each host is one worker, and each of its ranks has one part."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh

from localsgd.comm import Workers, same_part
from localsgd.comm.support.patches import Feature, Function, Names, patched
from localsgd.torch.distributed.backends import timeout_of
from localsgd.torch.tuning.copies import copy_differing
from localsgd.wrap import ranks
from localsgd.wrap.features import C10D, STEPS, uncompiled
from localsgd.wrap.messages import say_once

_TIMEOUT = Feature(
    "wrap --shard-per-host: keeping the program's timeout",
    lost="the groups within and between hosts have torch's default timeout",
    overrides={C10D: ["_get_default_timeout"]},
)


def refusal(need: str, remedy: str) -> ValueError:
    return ValueError(f"--shard-per-host needs {need}: {remedy}, or leave out that flag")


class Library:
    """A library that shards. Its patches apply only on several hosts.

    Args:
        entry: the class that it makes first. If a name is missing, its constructor refuses.
    """

    def __init__(
        self,
        name: str,
        entry: str,
        *,
        needs: Names | None = None,
        attributes: Names,
        parameters: Names,
    ) -> None:
        lost = f"--shard-per-host does not work with {name}"
        self._feature = Feature(
            f"wrap --shard-per-host: {name}",
            lost=lost,
            is_required=True,
            needs=needs or {},
            attributes=attributes,
            parameters=parameters,
            decorator=self._on_several_hosts,
        )
        self.patch = self._feature.patch
        self._refusal = Feature(
            f"wrap --shard-per-host: refusing an unknown {name}",
            lost=lost,
            is_required=True,
            decorator=self._on_several_hosts,
        )
        self._refusal.patch(entry, "__init__")(self._refuse)
        self._has_agreed = False

    def install(self, context: object) -> None:
        if STEPS.problem or not self._feature.install(context):
            self._feature.problem = self._feature.problem or STEPS.problem
            self._refusal.use()
            if dist.is_initialized():
                ranks.announce()

    def _refuse(self, /, *arguments: Any, **named: Any) -> None:
        self._feature.react(self._feature.problem)

    def _on_several_hosts(self, replacement: Function) -> Function:
        def call(original: Function, /, *arguments: Any, **named: Any) -> Any:
            if dist.is_initialized():
                if not self._has_agreed:
                    self._agree()
                if not are_several():
                    return original(*arguments, **named)
            return replacement(original, *arguments, **named)

        return uncompiled(call)

    def _agree(self) -> None:
        """Refuses if any rank lacks a name, unless there is only one host."""
        if not STEPS.problem:
            ranks.announce()
            ranks.require_all(have_met=False)
        # Counting the hosts needs these names, too.
        self._feature.react(ranks.problem_with(STEPS))
        if are_several():
            ranks.all_have(self._feature)
        self._has_agreed = True


@cache
def use_on_all(feature: Feature, *context: object) -> None:
    """Installs a feature if all ranks can; otherwise it warns or refuses. At first collective."""
    feature.check()
    problems = ranks.world().collect(feature.problem, label="the names that torch lacks")
    if feature.react(max(problems), say_once):
        feature.install(*context)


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
        groups = [dist.new_group(it, backend="gloo") for it in columns]
    return cast("dist.ProcessGroup", groups[workers().part])


def keeping_timeout() -> AbstractContextManager[None]:
    """A block in which new groups wait at least as long as the program's; a mesh has no option."""
    if not _TIMEOUT.use():
        return nullcontext()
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
