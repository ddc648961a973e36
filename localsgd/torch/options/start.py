"""``Start``: lets the workers of a training start from one model.

It acts at the first step, since only then is it known whether the job resumes. The workers of a
resumed job may differ, as they did when it was saved. By then a forward pass may have changed each
worker's values, so it compares those from when the optimizer was wrapped, or from a later load.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import ref

import torch
from torch import Tensor
from torch.nn import Module
from torch.nn.parameter import is_lazy

from localsgd.comm import Communicator, MismatchError
from localsgd.comm.errors import name_ranks
from localsgd.comm.groups.workers import same_part
from localsgd.comm.support.log import log
from localsgd.core.options.several_optimizers import optimizers_in
from localsgd.core.rule import Rule
from localsgd.torch.device import hand_back, host_access
from localsgd.torch.model.adoption import copy_untrained, with_own_start
from localsgd.torch.model.names import name_in_program
from localsgd.torch.model.places import placed
from localsgd.torch.model.quantized import is_quantized
from localsgd.torch.model.sampler import checksum_of
from localsgd.torch.model.shards import local_of
from localsgd.torch.model.starting import copy_from_first, differing
from localsgd.torch.options.history import History, history_of, lineage_of
from localsgd.torch.options.loads import watch_loads
from localsgd.torch.options.snapshots import Snapshot
from localsgd.torch.selecting import params_in

_LABEL = "the start of parameters"


class _Facts(NamedTuple):
    """What a rank knows of one parameter at the start.

    Attributes:
        digest: of its values when the optimizer was wrapped, or of a later load; None if unknown.
        has_changed: whether the program has given it other values since.
        lineage: see ``lineage_of``.
        has_state: whether the optimizer's state shows steps, other than of these workers.
        is_written: whether torch has counted a write since the optimizer was wrapped.
        origin: torch's count of writes before that, and a checksum of the optimizer's state; None
            if the values are from a later write or from another training.
    """

    digest: int | None
    has_changed: bool
    lineage: int | None
    has_state: bool
    is_written: bool
    origin: Sequence[int] | None


class Start:
    """Gives all workers rank 0's values of the parameters that have no common history.

    These are the untrained parameters at step 0, those that the optimizer gets later, and those to
    which only rank 0 has written, before or after the optimizer was wrapped. Trainable parameters
    of other optimizers never change.
    """

    def __init__(self, optim: Any) -> None:
        self._optim = optim
        self.history = History()
        self._model: Callable[[], Module | None] = lambda: None
        self._is_model_equal = False
        # The parameters that the training had at its last step, or when it was loaded; by id.
        self._known: dict[int, Tensor] = {}
        # The values when the optimizer was wrapped; None after the start.
        self._snapshot: Snapshot | None = Snapshot(())

    def model(self) -> Module | None:
        return self._model()

    def watch(self, model: Module | None, *, is_equal: bool) -> None:
        """Call it when the optimizer is wrapped. ``is_equal``: all have just got rank 0's model."""
        if model is not None:
            self._model = ref(model)
        self._is_model_equal = is_equal
        self.accept_parameters()
        self._snapshot = Snapshot(self._compared().values())
        watch_loads(self)

    def accept_parameters(self) -> None:
        """Call it when a state was loaded, which belongs to the current parameters."""
        self._known = {id(param): param for param in self._params().values()}

    # Loads before the first step

    def watches(self, params: Collection[Tensor]) -> bool:
        return self._snapshot is not None

    def before_read(self) -> None:
        """Only loads matter."""

    def after_load(self, params: Collection[Tensor]) -> None:
        if self._snapshot is not None:
            self._snapshot.renew(params)

    # The comparison; all of this is collective

    def make_equal(self, rule: Rule) -> None:
        """Call it when training begins, or continues with other parameters.

        Raises:
            MismatchError: on every rank, if it is unclear which values the program means.
        """
        comm = rule.comm
        if comm.size > 1:
            hand_back()
            group = same_part(comm)
            if unrelated := self._unrelated(group, rule):
                copy_from_first(group, unrelated.values())
            if any(comm.within(bool(unrelated), label=_LABEL)):
                self._finish_copy(comm)
            if unrelated and comm.rank == comm.part == 0:
                self._log_copy([*unrelated.values()], rule.step)
        self.accept_parameters()
        self._snapshot = None
        self.history.comm = comm
        for optim in optimizers_in(self._optim):
            self.history.claim(optim, self._known.values())

    def _unrelated(self, group: Communicator, rule: Rule) -> dict[str, Tensor]:
        """The parameters whose values differ and have different origins, by name."""
        tensors = self._compared()
        kept = with_own_start(tensors.values())
        tensors = {name: param for name, param in tensors.items() if id(param) not in kept}
        own = {name: [*self._facts(param, rule.comm)] for name, param in tensors.items()}
        added = [name for name, param in self._params().items() if id(param) not in self._known]
        report = [own, added, rule.step]
        of_ranks, added_by_ranks, steps = zip(*group.collect(report, label=_LABEL), strict=True)
        facts = {
            name: [_Facts(*of_rank[name]) for of_rank in of_ranks]
            for name in of_ranks[0]
            if all(name in of_rank for of_rank in of_ranks)
        }
        loaded = {name for name in facts if _is_loaded_by_first(facts[name])}
        if any(steps):
            new = set(facts).intersection(*added_by_ranks)
        else:
            new = {name for name in facts if self._is_new(name, facts[name])}
        candidates = {name: tensors[name] for name in facts if name in new or name in loaded}
        unrelated = {name: tensors[name] for name in differing(group, candidates)}
        if not any(steps) and self._snapshot is not None and not rule.comm.growable:
            _refuse_states_of_some(group, facts, tensors)
            if self.model() is None and loaded.isdisjoint(unrelated):
                _refuse_frozen_only(unrelated)
        return unrelated

    def _facts(self, param: Tensor, comm: Communicator) -> _Facts:
        snapshot = self._snapshot or Snapshot(())
        state = getattr(self._optim, "state", {}).get(param, {})
        history = history_of(param)
        workers = None if history is None else history.comm
        is_written = snapshot.is_written(param)
        origin = None
        if self._snapshot and not (self._is_model_equal or is_written or workers is not None):
            origin = [snapshot.version(param), sum(int(checksum_of(it)) for it in _moments(state))]
        return _Facts(
            digest=snapshot.digest(param),
            has_changed=snapshot.has_changed(param),
            lineage=lineage_of(param, comm),
            has_state=self._snapshot is not None and workers is not comm and _has_steps(state),
            is_written=is_written,
            origin=origin,
        )

    def _is_new(self, name: str, of_ranks: Sequence[_Facts]) -> bool:
        """Whether each worker may have drawn a parameter's values by itself."""
        if _have_common_steps([facts.lineage for facts in of_ranks]):
            return False
        if any(facts.has_state for facts in of_ranks):
            return False
        # The program may give each worker its own frozen values after wrapping.
        is_set = self._is_model_equal or any(facts.is_written for facts in of_ranks)
        if name.startswith("model.") and is_set:
            return False
        return _may_differ(of_ranks) or any(facts.has_changed for facts in of_ranks)

    def _finish_copy(self, comm: Communicator) -> None:
        """Copies the buffers too, and drops the gradients of the replaced models."""
        model = self.model()
        if model is not None and self._snapshot is not None:
            copy_untrained(model, comm, with_frozen=False)
        for param in self._params().values():
            if param.grad is not None:
                param.grad.zero_()

    def _log_copy(self, copied: Sequence[Tensor], step: int) -> None:
        model = self.model()
        more = f" and {len(copied) - 1} more" if len(copied) > 1 else ""
        advice = ". Buffers, and parameters that the optimizer lacks, are only copied with model="
        log.warning(
            f"workers had different initial values of parameter {name_in_program(copied[0], model)}"
            f"{more}, so all get those of rank 0, and discard the gradients of step {step + 1}. To "
            f"avoid that, use one seed, or load the weights on every rank{'' if model else advice}"
        )

    def _params(self) -> dict[str, Tensor]:
        params = params_in(self._optim.param_groups)
        return {name: param for name, param in params.items() if not is_quantized(param)}

    def _compared(self) -> dict[str, Tensor]:
        """The optimizer's parameters; at the start, also the other frozen ones of the model."""
        params = self._params()
        model = self.model()
        if model is None or self._snapshot is None:
            return params
        own = {id(param) for param in params.values()}
        return params | {
            f"model.{name}": param
            for name, param in model.named_parameters()
            if not (param.requires_grad or id(param) in own or is_quantized(param))
        }


def merge_earlier_steps(model: Module, comm: Communicator) -> None:
    """Takes the mean of the parameters that all workers have trained from equal values. Collective.

    Call it before all get the model of rank 0.
    """
    params = {name: param for name, param in model.named_parameters() if not is_lazy(param)}
    own = {name: lineage_of(param, comm) for name, param in params.items()}
    own = {name: lineage for name, lineage in own.items() if lineage is not None}
    reports = same_part(comm).collect(own, label="steps before this training")
    names = [name for name in own if _have_common_steps([it.get(name) for it in reports])]
    if all(comm.within(bool(names), label="steps before this training")):
        trained = placed(lambda: {name: params[name] for name in names}, comm)
        with host_access():
            for arena in trained.arenas:
                arena.average(comm, label="steps before this training")
        trained.reshard()


def _have_common_steps(lineages: Sequence[int | None]) -> bool:
    return lineages[0] is not None and len(set(lineages)) == 1


def _is_loaded_by_first(of_ranks: Sequence[_Facts]) -> bool:
    """Whether only the first rank has loaded a parameter.

    A load adds a write, or replaces the parameter by one without any. Ranks with different
    optimizer states have trained separately, or have each loaded their own file.
    """
    first, *others = of_ranks
    if first.is_written:
        return not any(other.is_written for other in others)
    if first.origin is None or _have_common_steps([facts.lineage for facts in of_ranks]):
        return False
    writes, checksum = first.origin
    for other in others:
        if other.origin is None or other.origin[1] != checksum:
            return False
        if not (writes > other.origin[0] or writes == 0 < other.origin[0]):
            return False
    return True


def _may_differ(of_ranks: Sequence[_Facts]) -> bool:
    digests = {facts.digest for facts in of_ranks}
    return None in digests or len(digests) > 1


def _refuse_states_of_some(
    group: Communicator, facts: Mapping[str, Sequence[_Facts]], tensors: Mapping[str, Tensor]
) -> None:
    """Collective."""
    ranks = range(group.size)
    having = [rank for rank in ranks if any(of[rank].has_state for of in facts.values())]
    if not having or len(having) == group.size:
        return
    unexplained = {
        name: tensors[name]
        for name, of_ranks in facts.items()
        if _may_differ(of_ranks) and not _have_common_steps([own.lineage for own in of_ranks])
    }
    if names := differing(group, unexplained):
        raise MismatchError(
            f"workers have different values of parameter {name_in_program(tensors[names[0]])}, "
            f"and only {name_ranks(having)} has an optimizer state, as if only it had found a "
            "file: load model and optimizer on every rank, or use Checkpoints, which sends them. "
            'To keep the values of each worker, call adopt(model, start="keep") first'
        )


def _refuse_frozen_only(unrelated: Mapping[str, Tensor]) -> None:
    if unrelated and not any(param.requires_grad for param in unrelated.values()):
        name = name_in_program(next(iter(unrelated.values())))
        raise MismatchError(
            f"workers have different values of the frozen parameter {name}, although the trained "
            "ones agree. To give all those of rank 0, pass model=model. To keep each worker's, "
            'leave it out of the optimizer, or call adopt(model, start="keep") first'
        )


def _has_steps(state: Mapping[str, Any]) -> bool:
    """False also for the zeros with which torch.distributed.checkpoint fills an optimizer."""
    return bool(state.get("step", 1)) and any(tensor.any() for tensor in _moments(state))


def _moments(state: Mapping[str, Any]) -> list[Tensor]:
    """The plain tensors in a parameter's optimizer state, without its step."""
    values = [local_of(it) for key, it in state.items() if key != "step" and isinstance(it, Tensor)]
    return [it for it in values if type(it) is Tensor and it.layout is torch.strided]
