"""``OtherBuffers``: the buffers that rounds leave out, which a flush averages."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any
from weakref import ref

from torch import Tensor
from torch.nn import Module
from torch.nn.modules.batchnorm import _NormBase

from localsgd.checks import instances_of
from localsgd.comm import all_ranks
from localsgd.comm.groups.workers import same_part
from localsgd.core.averager import ModelAverager
from localsgd.core.options.flush_weight import flush_weight
from localsgd.torch.device.forms import Form
from localsgd.torch.distributed import outside_modes
from localsgd.torch.gradients.wrappers import OwnWrappers
from localsgd.torch.model import ModuleBuffers, adopted_models, buffer_rules, is_sharded
from localsgd.torch.model.buffers import join_buffers, members_of
from localsgd.torch.model.shards import pipelines_of
from localsgd.torch.selecting import tensors_in

_LABEL = "buffers in a flush"


class OtherBuffers:
    """Finds and averages the buffers of a training that was not given them.

    They are those of its model if that is adopted or in DDP, and otherwise those of the
    normalizations whose parameters it has. Layers that another optimizer trains keep theirs, and
    so does a buffer whose shape differs between workers.
    """

    def __init__(self, optim: Any, wrappers: OwnWrappers) -> None:
        self._optim = optim
        self._wrappers = wrappers
        # The parameters for which normalizations were last sought, which takes milliseconds.
        self._sought_for: list[int] = []
        self._norms: list[Callable[[], Module | None]] = []

    @outside_modes()
    def average(
        self, averager: ModelAverager, along: Sequence[object], weight: float | None
    ) -> None:
        """Call it after a flush, with the companions and this worker's weight in it. Collective."""
        params = tensors_in(self._optim.param_groups)
        models = self._models(params)
        given = [entry for entry in along if isinstance(entry, ModuleBuffers)]
        done = {id(tensor) for entry in given for tensor in entry.tensors()}
        own = {id(param) for param in params}
        found = [_shared_buffers(model, own, done) for model in models]
        forms = [f"{i} {n} {Form.of(t)}" for i, of in enumerate(found) for n, t in of.items()]
        comm = averager.comm
        # The ranks of a pipeline have different layers.
        group = all_ranks(comm) if _has_whole_model(params) else same_part(comm)
        common = set(forms).intersection(*group.collect(forms, label=_LABEL))
        if not common:
            return
        weight = flush_weight(group, weight, _LABEL)
        for index, (model, tensors) in enumerate(zip(models, found, strict=False)):
            shared = {n: t for n, t in tensors.items() if f"{index} {n} {Form.of(t)}" in common}
            if shared:
                rules = buffer_rules(model)
                join_buffers(
                    shared, rules, group, weight, is_withdrawn=averager.rule.rounds.watch.left_out
                )

    def _models(self, params: Sequence[Tensor]) -> list[Module]:
        """In the same order on all ranks."""
        models = adopted_models(params) or [ddp.module for ddp in self._wrappers.find()]
        if self._sought_for != [id(param) for param in params]:
            self._sought_for = [id(param) for param in params]
            self._norms = [ref(norm) for norm in _norms_of(params)]
        inside = {module for model in models for module in model.modules()}
        norms = (reference() for reference in self._norms)
        return [*models, *(norm for norm in norms if norm is not None and norm not in inside)]


def _norms_of(params: Sequence[Tensor]) -> list[Module]:
    positions = {id(param): position for position, param in enumerate(params)}
    found: dict[int, list[Module]] = {}
    for norm in instances_of(_NormBase):
        # Another thread may be constructing it.
        for param in vars(norm).get("_parameters", {}).copy().values():
            if id(param) in positions:
                found.setdefault(positions[id(param)], []).append(norm)
                break
    # Layers that share their parameters have no order on which the ranks could agree.
    return [norms[0] for _, norms in sorted(found.items()) if len(norms) == 1]


def _shared_buffers(
    model: Module, own: Collection[int], done: Collection[int]
) -> Mapping[str, Tensor]:
    """Those to average, given the ids of the optimizer's parameters and of averaged buffers."""
    candidates = {}
    for name, member in members_of(model).items():
        module, tensor = member.module(), member.tensor()
        assert module is not None and tensor is not None
        trained = [param for param in module.parameters() if param.requires_grad]
        is_personal = bool(trained) and not any(id(param) in own for param in trained)
        if not is_personal and id(tensor) not in done:
            candidates[name] = tensor
    rules = buffer_rules(model) if candidates else {}
    return {name: it for name, it in candidates.items() if rules[name] not in ("equal", "keep")}


def _has_whole_model(params: Sequence[Tensor]) -> bool:
    """Whether all ranks of a worker have the same layers, as with FSDP2."""
    return any(map(is_sharded, params)) and not pipelines_of(params)
