"""Averages the buffers of a module.

Means and variances of batch normalization are combined to those of all workers' data. Buffers of
other known modules have their own rules (``known_buffers``); the rule of any other buffer depends
on its dtype. Rounds work on copies, since modules may resize and replace their buffers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from weakref import ref

import torch
from torch import Tensor, nn

from localsgd.arrays import (
    Buffers,
    Rule,
    Variance,
    WeightedMean,
    checked_rules,
    matched_rules,
    require_equal,
)
from localsgd.arrays.rules import default_rule
from localsgd.checks import agreed, digest_of
from localsgd.comm import all_ranks, solo
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.support.log import log
from localsgd.torch.device import to_host, upload
from localsgd.torch.device.forms import Form, as_array, copied, without_repeats
from localsgd.torch.model.known_buffers import known_rules
from localsgd.torch.model.refusals import check_memory


@dataclass(frozen=True)
class _Member:
    """A buffer: its module, its name there, and whether it is saved in the state dict."""

    module: ref[nn.Module]
    key: str
    persistent: bool

    def tensor(self) -> Tensor | None:
        """The current tensor, since modules may replace it."""
        found = getattr(self.module(), self.key, None)
        return found if isinstance(found, Tensor) else None


class ModuleBuffers:
    """The buffers of a module, which are averaged together with its parameters.

    Unless ``rules`` name others, a round gives these results:

    - Means and variances of normalizations: those of all workers' data together.
    - Vectors of ``spectral_norm``: computed from the averaged weight; unchanged if it is sharded.
    - Quantization: the widest range, and the scale and zero point for it. Histograms do not change.
    - Codebooks (``embed``, ``embed_avg``, ``cluster_size``): the mean, weighted by how often each
      code was used.
    - Counters (``num_batches_tracked``): the largest.
    - Pruning masks, other booleans and class weights of losses: compared; a difference raises an
      error.
    - Buffers that are not saved with the model, ``uint8`` and masks with infinities do not change.
    - Other floats and integers, such as a queue and its labels: the values of the first worker, as
      in DDP.
    """

    holds_buffers = True
    # The buffers that a round skips if workers have resized them differently.
    _resizable: Sequence[str] = ()
    _has_warned = False

    def __init__(
        self, model: nn.Module, comm: Communicator, rules: Mapping[str, Rule] | None = None
    ) -> None:
        """Chooses a rule for each buffer. Collective.

        Args:
            model: the module.
            rules: rules as in ``localsgd.Buffers``, by full name or pattern, for buffers that need
                another rule than the default.

        Raises:
            TypeError, ValueError, MismatchError: as ``localsgd.Buffers``.
        """
        self._members = members_of(model)

        def prepare() -> dict[str, Rule]:
            return settled_rules(model, rules)

        def lines(made: Mapping[str, Rule]) -> list[str]:
            tensors = state_of(self._members)
            return [f"buffer {n!r} {Form.of(tensors[n])}, rule {rule}" for n, rule in made.items()]

        self._rules = agreed(comm, "buffers", prepare, lines)
        self._forms = {name: Form.of(tensor) for name, tensor in self._joined()}
        self._digests: dict[str, tuple[object, str]] = {}
        self._is_withdrawn = False
        first = names_of(model)
        self._chosen = {first[name] for name in matched_rules(list(first), rules or {})}

    @property
    def rules(self) -> Mapping[str, Rule]:
        """The rule of each buffer."""
        return self._rules

    @property
    def words(self) -> str:
        """Describes the buffers whose shape or dtype has changed; it must be equal on all ranks."""
        changed = [
            f"{name!r} {Form.of(tensor)}"
            for name, tensor in self._joined()
            if not self._forms[name].fits(tensor) and name not in self._resizable
        ]
        return ", ".join(["buffers", *changed])

    @property
    def nbytes(self) -> int:
        """The size of what ``join`` averages."""
        return sum(tensor.nbytes for _, tensor in self._joined())

    def ready(self, group: Communicator, weight: float | None) -> None:
        """Checks the buffers that must be equal on all workers."""
        same = [name for name, rule in self._rules.items() if rule == "equal"]
        if same:
            lines = [f"buffer {name!r} {self._digest(name)}" for name in same]
            require_equal(all_ranks(group), lines)

    def allow_resizing(self, model: nn.Module) -> None:
        """Lets workers give buffers of unknown modules different shapes, as they do with caches."""
        first = names_of(model)
        known = {first[name] for name in known_rules(model)}
        self._resizable = [name for name, it in self._joined() if name not in known and it.dim()]

    def withdraw(self) -> None:
        """As in ``localsgd.Buffers``."""
        self._is_withdrawn = True

    def join(self, group: Communicator, weight: float | None) -> None:
        """Averages the buffers of all ranks, in place. Collective in ``group``."""
        tensors = dict(self._joined())
        for name in self._resized_differently(all_ranks(group), tensors):
            tensors.pop(name, None)
        is_withdrawn = self._is_withdrawn
        self._is_withdrawn = False
        join_buffers(tensors, self._rules, all_ranks(group), weight, is_withdrawn=is_withdrawn)

    def tensors(self) -> list[Tensor]:
        """The current tensors of all buffers."""
        return [*state_of(self._members).values()]

    def state_dict(self) -> dict[str, Tensor]:
        """Returns copies of the buffers that rounds change."""
        tensors = dict(self._joined())
        return dict(zip(tensors, map(copied, to_host([*tensors.values()])), strict=True))

    def load_state_dict(self, state_dict: Mapping[str, Tensor]) -> None:
        """Loads a ``state_dict``, in place."""
        for name, tensor in self._joined():
            tensor.detach().copy_(state_dict[name])

    def affecting_steps(self) -> dict[str, Tensor]:
        """Those that may change and affect a training step, unless the program gave them a rule.

        Running statistics of normalizations are only read in evaluation.
        """
        return {
            name: tensor
            for name, tensor in self._joined()
            if name not in self._chosen and not hasattr(self._members[name].module(), "running_var")
        }

    def _joined(self) -> Iterator[tuple[str, Tensor]]:
        """The buffers that rounds change, with their current tensors."""
        for name, member in self._members.items():
            tensor = member.tensor()
            if self._rules[name] not in ("equal", "keep") and tensor is not None:
                yield name, tensor

    def _resized_differently(self, ranks: Communicator, tensors: Mapping[str, Tensor]) -> list[str]:
        """The resizable buffers whose shapes or dtypes differ between ranks. Collective."""
        if not self._resizable:
            return []
        own = {name: str(Form.of(tensors[name])) for name in self._resizable if name in tensors}
        found = ranks.collect(own, label="the shapes of buffers")
        names = [name for name in self._resizable if len({it.get(name) for it in found}) > 1]
        if names and ranks.rank == 0 and not self._has_warned:
            self._has_warned = True
            log.warning(
                f"buffer {names[0]!r} is not averaged while its shape differs between workers; "
                f"to confirm this, call adopt(model, rules={{{names[0]!r}: 'keep'}})"
            )
        return names

    def _digest(self, name: str) -> str:
        """A digest of a buffer's values, computed again only if torch has counted a change."""
        tensor = self._members[name].tensor()
        if tensor is None:
            return "of no tensor"
        version = None if tensor.is_inference() else tensor._version
        state = (id(tensor), tensor.data_ptr(), version)
        known = self._digests.get(name)
        if known is None or known[0] != state or version is None:
            digest = digest_of(array_of(tensor))[:16]
            known = self._digests[name] = (state, f"{Form.of(tensor)} with digest {digest}")
        return known[1]


def join_buffers(
    tensors: Mapping[str, Tensor],
    rules: Mapping[str, Rule],
    ranks: Communicator,
    weight: float | None,
    *,
    is_withdrawn: bool,
) -> None:
    """Averages buffers in place, each by its rule. Collective."""
    forms = {name: Form.of(tensor) for name, tensor in tensors.items()}
    copies = dict(zip(tensors, map(copied, to_host([*tensors.values()])), strict=True))
    values = {name: form.array(copies[name]) for name, form in forms.items()}
    memory = Buffers(values, {name: rules[name] for name in tensors}, solo(), start="keep")
    if is_withdrawn:
        memory.withdraw()
    memory.join(ranks, weight)
    results = []
    for name, tensor in tensors.items():
        target, found = without_repeats(tensor.detach()), forms[name].tensor(memory[name])
        # Expanded buffers have fewer elements in memory, on all ranks.
        results.append((target, found[tuple(slice(extent) for extent in target.shape)]))
    upload(results)


def members_of(model: nn.Module) -> dict[str, _Member]:
    """The buffers by their first full name; a buffer with several names appears once."""
    found: dict[str, _Member] = {}
    seen: set[int] = set()
    for prefix, module in model.named_modules():
        for key, buffer in module.named_buffers(recurse=False):
            if id(buffer) not in seen:
                name = f"{prefix}.{key}" if prefix else key
                persistent = key not in module._non_persistent_buffers_set
                found[name] = _Member(ref(module), key, persistent)
            seen.add(id(buffer))
    return found


def names_of(model: nn.Module) -> dict[str, str]:
    """All names of the buffers, each with the first name of the same buffer."""
    first: dict[int, str] = {}
    named = model.named_buffers(remove_duplicate=False)
    return {name: first.setdefault(id(buffer), name) for name, buffer in named}


def state_of(members: Mapping[str, _Member]) -> dict[str, Tensor]:
    """The current tensors of the buffers."""
    tensors = {name: member.tensor() for name, member in members.items()}
    return {name: tensor for name, tensor in tensors.items() if tensor is not None}


def kept_by(model: nn.Module, rules: Mapping[str, Rule] | None) -> set[str]:
    """The first full names of the buffers for which these rules say "keep"."""
    first = names_of(model)
    matched = matched_rules(list(first), rules or {})
    return {first[name] for name, rule in matched.items() if rule == "keep"}


def settled_rules(model: nn.Module, rules: Mapping[str, Rule] | None) -> dict[str, Rule]:
    """The rule of every buffer: the user's, a known one, or that for its dtype.

    Raises:
        TypeError, ValueError: as ``checked_rules``, and if a buffer with two names has two rules,
            or a buffer has no memory.
    """
    given = {} if rules is None else rules
    if not isinstance(given, Mapping):
        raise TypeError(f"rules must be a mapping by name, got {rules!r}")
    members, first = members_of(model), names_of(model)
    chosen: dict[str, Rule] = {}
    for name, wanted in matched_rules(list(first), given).items():
        if chosen.setdefault(first[name], wanted) != wanted:
            raise ValueError(
                f"a buffer must have one rule, got two for {name!r}, which is {first[name]!r}: "
                f"{chosen[first[name]]} and {wanted}"
            )
    tensors = state_of(members)
    for name, tensor in tensors.items():
        check_memory("buffer", name, tensor)
    values = {name: array_of(tensor) for name, tensor in tensors.items()}
    known = {first[name]: _renamed(rule, first) for name, rule in known_rules(model).items()}
    chosen = {name: _renamed(rule, first) for name, rule in chosen.items()}
    usual: dict[str, Rule] = {}
    for name, tensor in tensors.items():
        rule = _usual_rule(tensor, values[name], members[name])
        if rule is not None:
            usual[name] = rule
    # These rules need the mean of the buffer to which they refer.
    usual.update((rule.mean, "mean") for rule in chosen.values() if isinstance(rule, Variance))
    usual.update((rule.by, "mean") for rule in chosen.values() if isinstance(rule, WeightedMean))
    usual = {name: rule for name, rule in usual.items() if name in values}
    settled = checked_rules(values, {**usual, **known, **chosen})
    for name, found in settled.items():
        if not _has_numbers(tensors[name]) and found not in ("equal", "keep"):
            raise ValueError(
                f"the rule of buffer {name!r} of {tensors[name].dtype} must be 'equal' or 'keep', "
                f"got {found!r}"
            )
    return settled


def _renamed(rule: Rule, first: Mapping[str, str]) -> Rule:
    """The rule, in which another buffer is replaced by its first name."""
    if isinstance(rule, Variance):
        return Variance(mean=first.get(rule.mean, rule.mean))
    if isinstance(rule, WeightedMean):
        return WeightedMean(by=first.get(rule.by, rule.by))
    return rule


def array_of(tensor: Tensor) -> Array:
    """A copy of a tensor's values; of its bytes if numpy does not have the dtype."""
    values = copied(tensor)
    if _has_numbers(tensor):
        return Form.of(values).array(values)
    array: Array = values.contiguous().reshape(-1).view(torch.uint8).numpy()
    return array


def _has_numbers(tensor: Tensor) -> bool:
    """Whether numpy has this dtype, and it is numeric or boolean."""
    return tensor.dtype == torch.bool or as_array(tensor.dtype) is not None


def _usual_rule(tensor: Tensor, values: Array, member: _Member) -> Rule | None:
    """The rule for a buffer of an unknown module; None for the rule of its dtype."""
    if not _has_numbers(tensor):
        return "keep"
    if tensor.numel() > 1 and tensor.dtype == torch.uint8:
        return "keep"  # packed bits or the state of a generator, not a counter
    if not member.persistent:
        return "keep"  # a cache, for example of angles or positions
    return "first" if default_rule(values) in ("mean", "max") else None
