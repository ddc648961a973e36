"""``Start``: lets the workers of a training start from one model.

It acts at the first step, since only then is it known whether the job resumes. The workers of a
resumed job may differ, as they did when it was saved.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import ref

import torch
from torch import Tensor
from torch.nn import Module
from torch.nn.parameter import is_lazy
from torch.utils.weak import WeakIdKeyDictionary

from localsgd.comm import Communicator
from localsgd.comm.groups.workers import same_part
from localsgd.comm.support.log import log
from localsgd.core.rule import Rule
from localsgd.torch.device import hand_back
from localsgd.torch.model.adoption import buffer_rules, with_own_start
from localsgd.torch.model.quantized import is_quantized
from localsgd.torch.model.shards import handle_of, local_of
from localsgd.torch.model.starting import copy_differing, start_equal
from localsgd.torch.options.loaded_weights import checksum_of
from localsgd.torch.options.max_norm import tables_with_max_norm
from localsgd.torch.selecting import params_in


@dataclass
class Drift:
    """Whether the workers of a training have taken steps since their last flush."""

    comm: Communicator | None = None
    is_present: bool = False


# That of each parameter's last training. A new optimizer may continue from it without a flush.
_DRIFTS: Any = WeakIdKeyDictionary()


class Start:
    """Gives all workers rank 0's values of the parameters that have no common history.

    These are the untrained parameters at step 0, those that the optimizer gets later, and those to
    which only rank 0 has written, before or after the optimizer was wrapped. Trainable parameters
    of other optimizers never change.
    """

    def __init__(self, optim: Any) -> None:
        self._optim = optim
        self.drift = Drift()
        self.model: Callable[[], Module | None] = lambda: None
        self._is_model_equal = False
        # The parameters that the training had at its last step, or when it was loaded; by id.
        self._known: dict[int, Tensor] = {}
        # The parameters and their versions when the optimizer was wrapped; None after the start.
        self._versions: dict[int, tuple[Tensor, int]] | None = {}

    def watch(self, model: Module | None, *, is_equal: bool) -> None:
        """Call it when the optimizer is wrapped. ``is_equal``: all have just got rank 0's model."""
        if model is not None:
            self.model = ref(model)
        self._is_model_equal = is_equal
        self.accept_parameters()
        params = [*self._known.values(), *(() if model is None else model.parameters())]
        self._versions = {id(param): (param, _version(param)) for param in params}

    def accept_parameters(self) -> None:
        """Call it when a state was loaded, which belongs to the current parameters."""
        self._known = {id(param): param for param in self._params().values()}

    def make_equal(self, rule: Rule) -> None:
        """Call it when training begins, or continues with other parameters. Collective."""
        comm = rule.comm
        if comm.size > 1:
            hand_back()
            group = same_part(comm)
            unrelated = self._unrelated(group, rule)
            if copied := self._copy(group, unrelated, rule.step):
                self._finish_copy(comm)
                if comm.rank == comm.part == 0:
                    self._log_copy({name: unrelated[name] for name in copied}, rule.step)
        self.accept_parameters()
        self._versions = None
        self.drift.comm = comm
        for param in self._known.values():
            _DRIFTS[handle_of(param)] = self.drift

    def _copy(self, group: Communicator, tensors: Mapping[str, Tensor], step: int) -> list[str]:
        """Copies those that differ, and returns their names. Collective.

        The first forward pass has changed embeddings with ``max_norm`` on each worker. So they
        count as different only if other parameters do, or if nothing else shows a common start.
        """
        model = self.model()
        names = [] if model is None or step else tables_with_max_norm(tensors, [model])
        others = {name: tensor for name, tensor in tensors.items() if name not in names}
        copied = copy_differing(group, others)
        if copied or not (others or self._is_model_equal):
            copied += copy_differing(group, {name: tensors[name] for name in names})
        return copied

    def _unrelated(self, group: Communicator, rule: Rule) -> dict[str, Tensor]:
        """The parameters whose values may have different origins, by name. Collective."""
        params = self._params()
        if rule.step:
            new = [name for name, param in params.items() if id(param) not in self._known]
        else:
            new = [
                name for name, param in params.items() if not self._was_trained(param, rule.comm)
            ]
        frozen = self._frozen(params.values())
        if new and not rule.step and not self._is_model_equal:
            new += [name for name, param in frozen.items() if not self._is_written(param)]
        kept = with_own_start(params.values())
        tensors = {name: it for name, it in {**params, **frozen}.items() if id(it) not in kept}
        written = [name for name, param in tensors.items() if self._is_written(param)]
        report = [[*tensors], new, written, self._origins(tensors)]
        reports = group.collect(report, label="the start of parameters")
        listed, new_by_rank, written_by_rank, origins_by_rank = zip(*reports, strict=True)
        chosen = set(written_by_rank[0]).difference(*written_by_rank[1:])
        chosen |= _loaded_by_first(origins_by_rank)
        chosen |= set(new).intersection(*new_by_rank)
        chosen.intersection_update(*listed)
        return {name: tensors[name] for name in listed[0] if name in chosen}

    def _origins(self, tensors: Mapping[str, Tensor]) -> dict[str, list[int]]:
        """For each parameter, its writes before wrapping and a checksum of its optimizer state.

        It leaves out those whose values are from a later write or from another training.
        """
        if self._versions is None or self._is_model_equal:
            return {}
        states = getattr(self._optim, "state", {})
        origins = {}
        for name, param in tensors.items():
            if self._is_written(param) or handle_of(param) in _DRIFTS:
                continue
            checksum = sum(int(checksum_of(tensor)) for tensor in _moments(states.get(param, {})))
            origins[name] = [_version(param), checksum]
        return origins

    def _finish_copy(self, comm: Communicator) -> None:
        """Copies the buffers too, and drops the gradients of the replaced models. Collective."""
        model = self.model()
        if model is not None and self._versions is not None:
            kept = [name for name, rule in buffer_rules(model).items() if rule == "keep"]
            start_equal(model, comm, own={*kept, *dict(model.named_parameters())})
        for param in self._params().values():
            if param.grad is not None:
                param.grad.zero_()

    def _log_copy(self, copied: Mapping[str, Tensor], step: int) -> None:
        name, first = next(iter(copied.items()))
        more = f" and {len(copied) - 1} more" if len(copied) > 1 else ""
        advice = ". Buffers, and parameters that the optimizer lacks, are only copied with model="
        if (model := self.model()) is not None:
            name = next((own for own, param in model.named_parameters() if param is first), name)
            advice = ""
        log.warning(
            f"workers had different initial values of parameter {name!r}{more}, so all get those "
            f"of rank 0, and discard the gradients of step {step + 1}. To avoid that, use one "
            f"seed, or load the weights on every rank{advice}"
        )

    def _params(self) -> dict[str, Tensor]:
        params = params_in(self._optim.param_groups)
        return {name: param for name, param in params.items() if not is_quantized(param)}

    def _frozen(self, listed: Iterable[Tensor]) -> Mapping[str, Tensor]:
        """The model's frozen parameters that the optimizer does not have; only at the start."""
        model = self.model()
        if model is None or self._versions is None:
            return {}
        own = {id(param) for param in listed}
        return {
            f"model.{name}": param
            for name, param in model.named_parameters()
            if not (param.requires_grad or id(param) in own or is_quantized(param))
        }

    def _was_trained(self, param: Tensor, comm: Communicator) -> bool:
        """Whether local steps before this training may have moved the workers apart."""
        drift = _DRIFTS.get(handle_of(param))
        if drift is not None and drift.comm is comm:
            return bool(drift.is_present)
        return _has_steps(getattr(self._optim, "state", {}).get(param, {}))

    def _is_written(self, param: Tensor) -> bool:
        before = (self._versions or {}).get(id(param))
        return before is not None and before[1] != _version(param)


def _version(param: Tensor) -> int:
    """torch's count of writes in place."""
    return 0 if is_lazy(param) or param.is_inference() else param._version


def _loaded_by_first(origins_by_rank: Sequence[Mapping[str, Sequence[int]]]) -> set[str]:
    """The parameters that only the first rank has loaded before wrapping.

    A load adds a write, or replaces the parameter by one without any. Ranks with different
    optimizer states have trained separately, or have each loaded their own file.
    """
    first, *others = origins_by_rank
    loaded = set(first).intersection(*others)
    for name in [*loaded]:
        writes, checksum = first[name]
        for other in others:
            other_writes, other_checksum = other[name]
            has_loaded = writes > other_writes or writes == 0 < other_writes
            if not has_loaded or checksum != other_checksum:
                loaded.discard(name)
    return loaded


def _has_steps(state: Mapping[str, Any]) -> bool:
    """False also for the zeros with which torch.distributed.checkpoint fills an optimizer."""
    return bool(state.get("step", 1)) and any(tensor.any() for tensor in _moments(state))


def _moments(state: Mapping[str, Any]) -> list[Tensor]:
    """The plain tensors in a parameter's optimizer state, without its step."""
    values = [local_of(it) for key, it in state.items() if key != "step" and isinstance(it, Tensor)]
    return [it for it in values if type(it) is Tensor and it.layout is torch.strided]
