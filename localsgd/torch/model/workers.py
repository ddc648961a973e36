"""Learns from a model's parameters which ranks are one worker, and which hold the same part.

Ranks that the device mesh of any parameter or a pipeline joins are one worker. Their order in it is
that of their coordinates, and the n-th ranks of all workers hold the same part.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import Tensor, nn

from localsgd.checks import agreed
from localsgd.comm import NON_MEMBER, Communicator, Workers, all_ranks
from localsgd.comm.errors import MismatchError, name_ranks
from localsgd.torch.distributed import ProcessGroup, communicator, either, world
from localsgd.torch.model.shards import (
    dimensions_around,
    find_managed,
    frozen_shards_beside,
    gathered_by_fsdp,
    is_fully_sharded,
    is_sharded,
    pipelines_of,
    replaced_by_sharding,
    reshard_modules,
    torch_world,
)

_EXAMPLE = (
    'give fully_shard the mesh of one worker, as in init_device_mesh("cpu", (2, 2), '
    'mesh_dim_names=("worker", "shard"))["shard"], and a PipelineStage the group of one'
)


def workers(
    model: nn.Module, process_group: ProcessGroup = None, *, comm: ProcessGroup = None
) -> Communicator:
    """The workers that train a model, each of which may be several ranks. Collective.

    Pass them as ``comm`` to an averager that is made without an optimizer.

    Args:
        model: the model, after ``fully_shard`` or ``parallelize_module``.
        comm, process_group: two names for all ranks that train it; None for all.

    Returns:
        The workers as members of one group; the group of all ranks if nothing is sharded.

    Raises:
        ValueError: if the ranks are one worker, or workers have different numbers of ranks.
        MismatchError: on every rank, if parameters are sharded differently.
    """
    reshard_modules(model)
    return workers_of(dict(model.named_parameters()), communicator(either(comm, process_group)))


def workers_of(params: Mapping[str, Tensor], ranks: Communicator) -> Communicator:
    """``workers`` of named parameters. Collective if a parameter is sharded."""
    if ranks is NON_MEMBER:
        return ranks
    if not any(map(is_sharded, params.values())) and not pipelines_of(params.values()):
        check_whole_gradients(params)
        return ranks

    def prepare() -> _Sharding:
        find_managed(params.values())
        check_whole_gradients(params)
        return _Sharding.of(params.values())

    mine = agreed(ranks, "parameters", prepare, lambda _: ())
    found = _Ranks([_Sharding(*entry) for entry in all_ranks(ranks).collect([*mine])])
    if isinstance(ranks, Workers):
        found.check(ranks)
        return ranks
    members = found.arranged()
    # Workers refer to their ranks, so a table with weak keys would keep both forever.
    made: dict[Any, Communicator] = vars(ranks).setdefault("_workers_by_layout", {})
    layout = tuple(map(tuple, members))
    if len(members[0]) == 1:
        made[layout] = ranks
    if layout not in made:
        number = next(index for index, own in enumerate(members) if ranks.rank in own)
        part = members[number].index(ranks.rank)
        # Tensor-parallel ranks see the same samples.
        each = any(map(is_fully_sharded, params.values()))
        made[layout] = Workers(ranks, worker=number, part=part, samples="each" if each else "same")
    agreed(made[layout], "parameters", lambda: params, _lines)
    return made[layout]


def workers_training(params: Mapping[str, Tensor], ranks: Communicator) -> Communicator:
    """``workers_of`` an optimizer's parameters, and of a frozen backbone that it does not have.

    The ranks of a tensor-parallel backbone must see the same samples, so they are one worker.
    """
    frozen = {} if any(map(is_sharded, params.values())) else frozen_shards_beside(params.values())
    # A smaller group may be one for each part. With FSDP2, each rank can be a worker.
    if not frozen or ranks is not world() or all(map(is_fully_sharded, frozen.values())):
        return workers_of(params, ranks)
    return workers_of({**params, **frozen}, ranks)


def check_workers(params: Mapping[str, Tensor], comm: Communicator) -> None:
    """Raises ValueError if this rank has a part of a model, but is a member like a whole worker.

    Also if the ranks of a worker would train different copies of a parameter.
    """
    if isinstance(comm, Workers):
        _check_all_sharded(params)
    if isinstance(comm, Workers) or comm.size == 1:
        return
    tensors = params.values()
    sharded = any(is_sharded(tensor) and tensor.device_mesh.size() > 1 for tensor in tensors)  # type: ignore[attr-defined]
    # A smaller group may be one for each stage.
    if sharded or (any(len(ranks) > 1 for ranks in pipelines_of(tensors)) and comm is world()):
        raise ValueError(
            "an averager of a model that is sharded or a stage of a pipeline must know which ranks "
            "are one worker: make it with process_group=localsgd.torch.workers(model), after the "
            "PipelineStage"
        )


def check_whole_gradients(params: Mapping[str, Tensor]) -> None:
    """Raises ValueError for a parameter that ``fully_shard`` has replaced, gathered or left out.

    Its gradient would not be that of the whole worker.
    """
    whole = gathered_by_fsdp(params.values())
    for name, tensor in params.items():
        if id(tensor) in whole:
            raise ValueError(
                f"parameter {name!r} must be this rank's part, got the whole one, which "
                "fully_shard keeps after a forward pass: call model.reshard() before you make the "
                "optimizer"
            )
        if replaced_by_sharding(tensor):
            raise ValueError(
                f"parameter {name!r} must be the model's, got one that fully_shard has replaced, "
                "so that steps would not change the model: make the optimizer after fully_shard"
            )
    _check_all_sharded(params)


def _check_all_sharded(params: Mapping[str, Tensor]) -> None:
    if any(map(is_fully_sharded, params.values())):
        for name, tensor in params.items():
            if tensor.requires_grad and not is_sharded(tensor):
                raise ValueError(
                    f"parameter {name!r} must be sharded like the others, got a plain one, whose "
                    "gradients are only this rank's: call fully_shard(model) on the root, too, "
                    "with this parameter in the model and not in ignored_params"
                )


def _lines(params: Mapping[str, Any]) -> list[str]:
    """A description of each parameter, equal on all ranks with the same part."""
    lines = []
    for name, tensor in params.items():
        kind = str(tensor.dtype).removeprefix("torch.")
        line = f"parameter {name!r} {kind}{list(tensor.shape)}"
        if is_sharded(tensor):
            line += f" sharded by {', '.join(map(repr, tensor.placements))}"
        lines.append(line)
    return lines


class _Sharding(NamedTuple):
    """How one rank's parameters are sharded.

    Attributes:
        world: the name of the rank's torch world.
        rank: its rank there.
        meshes: the ranks of each mesh there.
        pipelines: the ranks of each pipeline there.
        coordinates: the rank's position in each mesh and pipeline.
        dimensions: for each mesh, the dimensions of the larger one from which it was taken: their
            names, and the ranks along them from this one.
    """

    world: str
    rank: int
    meshes: Sequence[Sequence[int]]
    pipelines: Sequence[Sequence[int]]
    coordinates: Sequence[Sequence[int]]
    dimensions: Sequence[Sequence[tuple[str, Sequence[int]]]]

    @classmethod
    def of(cls, tensors: Collection[Any]) -> _Sharding:
        meshes = list(dict.fromkeys(each.device_mesh for each in tensors if is_sharded(each)))
        pipelines = pipelines_of(tensors)
        return cls(
            world=torch_world(),
            rank=dist.get_rank(),
            meshes=[mesh.mesh.flatten().tolist() for mesh in meshes],
            pipelines=[*pipelines],
            coordinates=[*(mesh.get_coordinate() for mesh in meshes), [*pipelines.values()]],
            dimensions=[*map(dimensions_around, meshes)],
        )


class _Ranks:
    """How the parameters of all ranks are sharded, and which ranks are joined by that."""

    def __init__(self, ranks: Sequence[_Sharding]) -> None:
        """
        Raises:
            ValueError: if a mesh has ranks that are not among these.
        """
        self._ranks = ranks
        self._numbers = {(entry.world, entry.rank): number for number, entry in enumerate(ranks)}
        self._joined = {number: {number} for number in range(len(ranks))}
        for entry in ranks:
            if any(len(self._among(entry, mesh)) < len(mesh) for mesh in entry.meshes):
                raise ValueError(
                    "process_group must have all ranks of each worker, got a group without some "
                    "over which parameters are sharded: leave it out, or pass the group of all"
                )
            # The group may be one for each stage.
            for ranks_joined in (*entry.meshes, *entry.pipelines):
                members = self._among(entry, ranks_joined)
                union = set().union(*(self._joined[number] for number in members))
                self._joined.update(dict.fromkeys(union, union))

    def _among(self, entry: _Sharding, ranks: Sequence[int]) -> set[int]:
        """The numbers of those ranks of an entry's torch world that are among these."""
        found = {self._numbers.get((entry.world, rank)) for rank in ranks}
        return {number for number in found if number is not None}

    def arranged(self) -> list[list[int]]:
        """The ranks of every worker, in the order of their parts.

        Raises:
            ValueError, MismatchError: as ``workers``.
        """
        ranks = self._ranks
        found = sorted({min(members): members for members in self._joined.values()}.items())
        if len(found) == 1 < len(ranks):
            raise ValueError(
                f"the {len(ranks)} ranks must be several workers, got parameters that are sharded "
                f"over all of them, or stages of one pipeline: {_EXAMPLE}"
            )
        if len({len(members) for _, members in found}) > 1:
            sizes = ", ".join(name_ranks(sorted(members)) for _, members in found)
            raise ValueError(f"workers must have equally many ranks, got workers of {sizes}")
        self._check_dimensions()

        def part(number: int) -> tuple[Sequence[Sequence[int]], int]:
            return ranks[number].coordinates, number

        arranged = [sorted(members, key=part) for _, members in found]
        self._check_parts(arranged)
        return arranged

    def check(self, given: Workers) -> None:
        """Raises an error unless each of the user's workers has all ranks of a model."""
        members = [given.ranks_of(worker) for worker in range(given.size)]
        for worker in members:
            for number in worker:
                if not self._joined[number] <= {*worker}:
                    raise ValueError(
                        f"process_group must have all ranks of a model in one worker, got "
                        f"{name_ranks(worker)} as a worker and a model that is divided over "
                        f"{name_ranks(sorted(self._joined[number]))}"
                    )
        self._check_parts(members)

    def _check_dimensions(self) -> None:
        """Raises if ranks of different workers may hold different stages of a pipeline."""
        # Ranks of several torch worlds are several workers, so that a mesh only has those of one.
        most = 1 if len({entry.world for entry in self._ranks}) == 1 else 0
        for number, entry in enumerate(self._ranks):
            found = [
                [name for name, ranks in mesh if self._among(entry, ranks) - self._joined[number]]
                for mesh in entry.dimensions
            ]
            between = max(found, key=len, default=[])
            if len(between) > most:
                raise ValueError(
                    "a mesh must have one dimension for workers, and others only to shard "
                    f"parameters, got {between}: if one is for the stages of a "
                    "pipeline, make its PipelineStage before the optimizer, or say which ranks are "
                    "one worker: process_group=localsgd.Workers(localsgd.torch.world(), worker=…, "
                    "part=…)"
                )

    def _check_parts(self, workers: Sequence[Sequence[int]]) -> None:
        for same in zip(*workers, strict=True):
            for number in same:
                first, other = self._ranks[same[0]].coordinates, self._ranks[number].coordinates
                if first != other:
                    raise MismatchError(
                        f"every worker must have the same parts, got coordinates {first} on rank "
                        f"{same[0]} and {other} on rank {number}"
                    )
