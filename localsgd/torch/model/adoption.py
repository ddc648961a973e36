"""Makes a model equal on all workers, and prepares the shared memory for its rounds.

If models differ between ranks, the error names the first parameter that differs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Literal, get_args
from weakref import WeakKeyDictionary, WeakSet

from torch import Tensor, nn

from localsgd.arrays import Rule, matched_rules
from localsgd.checks import agreed, make_equal
from localsgd.comm import NON_MEMBER, all_ranks
from localsgd.comm.communicator import Communicator
from localsgd.torch.device import host_access
from localsgd.torch.distributed import ProcessGroup, communicator, either, outside_modes
from localsgd.torch.model.buffers import ModuleBuffers, kept_by, names_of, settled_rules
from localsgd.torch.model.places import Placed, placed
from localsgd.torch.model.shards import name_model, reshard_modules
from localsgd.torch.model.starting import copy_caches, start_equal
from localsgd.torch.model.workers import workers_of

Start = Literal["broadcast", "keep"]

_ADOPTED: WeakKeyDictionary[nn.Module, Adopted] = WeakKeyDictionary()
# The models of which the program has said that each worker keeps its own initial values.
_OWN_START: WeakSet[nn.Module] = WeakSet()


@dataclass(frozen=True)
class Adopted:
    """The result of ``adopt``.

    Attributes:
        comm: the workers that train the model.
        params: the parameters that require a gradient.
        buffers: the buffers, for ``PostLocalSGDOptimizer(buffers=…)``; None if there are none.
    """

    comm: Communicator
    params: Placed
    buffers: ModuleBuffers | None


@outside_modes()
def adopt(
    model: nn.Module,
    process_group: ProcessGroup = None,
    *,
    comm: ProcessGroup = None,
    start: Start = "broadcast",
    rules: Mapping[str, Rule] | None = None,
) -> Adopted:
    """Copies the model of rank 0 to all workers, and prepares its parameters for rounds.

    A method does this for its ``model=``; call it before only to choose ``rules``.

    Collective. Parameters keep their memory; those that require a gradient get room for a copy in
    shared memory. A second call for the same model returns the same result, and includes parameters
    that were added since. If it has other ``rules``, the result has new ``buffers``.

    Without ``rules``, normalization layers, codebooks, spectral norms and quantization ranges are
    recognized, and keep their meaning. Pruning masks and booleans must be equal on all workers, and
    non-persistent buffers stay each worker's own after the start. Most others get the first
    worker's values. A training without ``model=`` merges buffers only in ``flush()``: those of a
    model in DDP, or else the statistics of the normalizations whose parameters it trains.

    An optimizer's first step compares its parameters, and those that only rank 0 has loaded. Steps
    that the workers have already taken from equal values are kept and averaged. A resumed job keeps
    each rank's weights, so load them on every rank.

    Args:
        model: the model; names, shapes, dtypes and memory formats must be equal on all ranks.
        comm, process_group: two names for the workers that train it; None for all. On other ranks
            nothing changes, and the result has neither params nor buffers.
        start: "broadcast" copies all values of rank 0, like DDP: parameters, frozen ones included,
            buffers, and extra state that is a tensor. It does not copy quantized weights, or
            buffers that ``rules`` keep. "keep" copies nothing, and neither does an optimizer's
            first step then, unless it is a method with ``model=``.
        rules: how to average buffers, by name or pattern (``"*.angles"``), instead of the rules
            that ``ModuleBuffers`` chooses.

    Raises:
        TypeError: if the model is not a module, or is sharded other than by ``fully_shard`` or
            ``parallelize_module``.
        ValueError: for a model without trainable parameters or with other workers, an unknown
            ``start``, or a rule without a buffer or that does not fit its buffer.
        MismatchError: on every rank, if the models differ; it names the first difference.
        MemoryError: on every rank, if one host has too little memory.
    """
    if not isinstance(model, nn.Module):
        raise TypeError(f"model must be a module of torch, got {model!r}")
    if start not in get_args(Start):
        raise ValueError(f"start must be one of {get_args(Start)}, got {start!r}")
    if start == "keep":
        _OWN_START.add(model)
    return adopt_with(model, communicator(either(comm, process_group)), start, rules)


@outside_modes()
def adopt_with(
    model: nn.Module, comm: Communicator, start: Start, rules: Mapping[str, Rule] | None = None
) -> Adopted:
    """``adopt``, where ``start`` only applies to this call."""
    if comm is NON_MEMBER:
        return Adopted(comm, Placed({}), None)
    reshard_modules(model)
    comm = workers_of(dict(model.named_parameters()), comm)
    known = _ADOPTED.get(model)
    if known is not None and known.comm is not comm:
        raise ValueError(
            f"model must have been adopted by this communicator, {comm}, got one of another, "
            f"{known.comm}"
        )
    if known is None or rules:
        agreed(comm, "rules", lambda: settled_rules(model, rules), lambda _: [])
    buffers = None if known is None else known.buffers
    has_rules = known is not None and _follow(buffers, model, rules)
    params = placed(lambda: _trainable(model), comm, None if known is None else known.params)
    if known is not None and params is known.params and has_rules:
        return known
    if start == "broadcast":
        with host_access():
            for arena, slots in params.slots():
                # In a later call, only parameters that were added since.
                whole = next(iter(slots.values())).place.arena
                if known is None or whole not in known.params.names:
                    make_equal(comm, arena.flat)
        params.reshard()
        if known is None:
            start_equal(model, comm, own=kept_by(model, rules))
    if not has_rules:
        any_buffers = any(comm.collect(any(True for _ in model.buffers())))
        buffers = ModuleBuffers(model, all_ranks(comm), rules) if any_buffers else None
    _ADOPTED[model] = Adopted(comm, params, buffers)
    return _ADOPTED[model]


@outside_modes()
def adopt_whole(model: nn.Module, comm: Communicator) -> Adopted:
    """``adopt`` for a training's whole model; also an adopted one gets the values of rank 0."""
    name_model(model)
    _OWN_START.discard(model)
    known, adopted = model in _ADOPTED, adopt(model, comm)
    if known:
        with host_access():
            for arena, _ in adopted.params.slots():
                make_equal(adopted.comm, arena.flat)
        adopted.params.reshard()
        copy_untrained(model, adopted.comm)
    return adopted


@outside_modes()
def adopt_as_it_is(model: nn.Module, comm: Communicator) -> Adopted:
    """``adopt`` for a job that may resume, so it copies only the buffers that no file has."""
    is_new = model not in _ADOPTED
    adopted = adopt_with(model, comm, "keep")
    if is_new and adopted.buffers is not None:
        copy_caches(model, adopted.comm, own=())
    return adopted


def copy_untrained(model: nn.Module, comm: Communicator, *, with_frozen: bool = True) -> None:
    """Gives all workers rank 0's frozen parameters, and its shared buffers. Collective."""
    own = {name for name, rule in buffer_rules(model).items() if rule == "keep"}
    start_equal(model, comm, own=own if with_frozen else {*own, *dict(model.named_parameters())})


def check_model(model: object, params: Collection[Tensor]) -> None:
    """Raises TypeError or ValueError unless it is a module with some of an optimizer's params."""
    if not isinstance(model, nn.Module):
        raise TypeError(f"model must be a torch.nn.Module, got {model!r}")
    if params and {*model.parameters()}.isdisjoint(params):
        raise ValueError(
            "model must have the optimizer's parameters, got one with none of them: create the "
            "optimizer after you move, convert or shard the model"
        )


def adopted_models(params: Iterable[Tensor]) -> list[nn.Module]:
    """The adopted models that have any of these parameters."""
    wanted = {id(param) for param in params}
    # Workers that are threads may adopt their models meanwhile.
    models = (model() for model in _ADOPTED.keyrefs())
    return [it for it in models if it is not None and wanted & {*map(id, it.parameters())}]


def with_own_start(params: Iterable[Tensor]) -> set[int]:
    """The ids of the parameters of their models that were adopted with ``start="keep"``."""
    models = [model for model in adopted_models(params) if model in _OWN_START]
    return {id(param) for model in models for param in model.parameters()}


def adopted_buffers(params: Iterable[Tensor]) -> list[ModuleBuffers]:
    """The buffers of ``adopted_models``."""
    found = (_ADOPTED[model].buffers for model in adopted_models(params))
    return [buffers for buffers in found if buffers is not None]


def buffer_rules(model: nn.Module) -> dict[str, Rule]:
    """The rule of each buffer, by all its names: that of ``adopt``, or else the default."""
    known = _ADOPTED.get(model)
    chosen = {} if known is None or known.buffers is None else known.buffers.rules
    settled = {**settled_rules(model, None), **chosen}
    return {name: settled[first] for name, first in names_of(model).items()}


def _follow(
    buffers: ModuleBuffers | None, model: nn.Module, rules: Mapping[str, Rule] | None
) -> bool:
    """Whether a model's buffers already have these rules."""
    first, current = names_of(model), {} if buffers is None else buffers.rules
    matched = matched_rules(list(first), rules or {})
    return all(current.get(first[name]) == rule for name, rule in matched.items())


def _trainable(model: nn.Module) -> Mapping[str, Tensor]:
    return {
        name: param
        for name, param in model.named_parameters(remove_duplicate=False)
        if param.requires_grad
    }
