"""``Combined``: several optimizers, such as Muon and AdamW, as one inner optimizer."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Hashable, Mapping, Sequence
from inspect import getattr_static
from typing import Any

from localsgd.arrays import Arena
from localsgd.core.protocols import InnerOptimizer


class Combined:
    """Steps optimizers with different parameters in turn; its groups are those of all."""

    def __init__(self, optimizers: Sequence[Any]) -> None:
        """Raises TypeError or ValueError unless these are optimizers of different parameters."""
        if not optimizers or not all(hasattr(each, "param_groups") for each in optimizers):
            raise TypeError(f"optim must be an optimizer or a list of them, got {optimizers!r}")
        self.optimizers = tuple(optimizers)
        owners: dict[Hashable, int] = {}
        for index, optimizer in enumerate(optimizers):
            for param in (param for of in optimizer.param_groups for param in of["params"]):
                if owners.setdefault(param, index) != index:
                    raise ValueError(
                        "the optimizers in a list must train different parameters, got one in "
                        f"both optimizer {owners[param]} and optimizer {index}"
                    )

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    @property
    def state(self) -> Any:
        # A defaultdict, which torch's state is, would have every key.
        return ChainMap(*(dict(optimizer.state) for optimizer in self.optimizers))

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        loss = None if closure is None else closure()
        for optimizer in self.optimizers:
            optimizer.step()
        return loss

    def zero_grad(self, **options: bool) -> None:
        for optimizer in self.optimizers:
            optimizer.zero_grad(**options)

    def add_param_group(self, param_group: Mapping[str, Any]) -> None:
        raise TypeError("with a list of optimizers, call add_param_group of one of them")

    def state_dict(self) -> dict[str, Any]:
        """As that of one optimizer, with the number of groups of each as ``"optimizers"``."""
        state, groups, others = {}, list[dict[str, Any]](), []
        for optimizer in self.optimizers:
            saved, first = dict(optimizer.state_dict()), sum(len(it["params"]) for it in groups)
            own = saved.pop("param_groups")
            state.update({_shifted(key, first): it for key, it in saved.pop("state").items()})
            groups += [
                {**it, "params": [_shifted(key, first) for key in it["params"]]} for it in own
            ]
            others.append({**saved, "groups": len(own)})
        return {"state": state, "param_groups": groups, "optimizers": others}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads all optimizers, or raises and changes none."""
        before = self.state_dict()
        try:
            self._load(state_dict)
        except BaseException:
            self._load(before)
            raise

    def _load(self, state_dict: Mapping[str, Any]) -> None:
        groups = list(state_dict["param_groups"])
        # torch.distributed.checkpoint saves only the state and the groups.
        today = [{"groups": len(optimizer.param_groups)} for optimizer in self.optimizers]
        others = state_dict.get("optimizers", today)
        if len(others) != len(today) or sum(it["groups"] for it in others) != len(groups):
            raise ValueError(
                f"the state dict must be that of {len(today)} optimizers with "
                f"{len(self.param_groups)} groups, got one with {len(groups)}"
            )
        for optimizer, rest in zip(self.optimizers, others, strict=True):
            own, groups = groups[: rest["groups"]], groups[rest["groups"] :]
            foreign = {key for it in state_dict["param_groups"] for key in it["params"]}
            foreign -= {key for it in own for key in it["params"]}
            state = {key: it for key, it in state_dict["state"].items() if key not in foreign}
            optimizer.load_state_dict({**rest, "state": state, "param_groups": own})

    def __repr__(self) -> str:
        return repr([*self.optimizers])


class CombinedArrays(Combined):
    """``Combined`` for optimizers of ``localsgd.optim``."""

    @property
    def arenas(self) -> Sequence[Arena]:
        return tuple({arena: None for each in self.optimizers for arena in each.arenas})

    @property
    def frozen(self) -> list[str]:
        return [name for each in self.optimizers for name in getattr(each, "frozen", ())]

    def checked_groups(self) -> object:
        return [getattr(each, "checked_groups", list)() for each in self.optimizers]

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        loss = None if closure is None else closure()
        # An invalid option of a later optimizer must not leave the step half taken.
        self.checked_groups()
        super().step()
        return loss

    def reset_state(self) -> None:
        for optimizer in self.optimizers:
            optimizer.reset_state()


def as_one(optim: Any) -> InnerOptimizer:
    """One optimizer for one or a list; raises TypeError for anything else."""
    is_list = isinstance(optim, list | tuple)
    for each in optim if is_list else [optim]:
        if not isinstance(each, InnerOptimizer):
            raise TypeError(_why_no_optimizer(each))
    made: InnerOptimizer = CombinedArrays(optim) if is_list else optim
    return made


def has_plain_arrays(optim: object) -> bool:
    """Whether it is an ``ArrayOptimizer``."""
    if hasattr(optim, "arenas") or _is_of_torch(optim):
        return False
    return callable(getattr(optim, "step", None)) and hasattr(optim, "param_groups")


def _is_of_torch(optim: object) -> bool:
    return any(base.__module__.startswith("torch.optim") for base in type(optim).__mro__)


def _why_no_optimizer(given: object) -> str:
    rule = "optim must be an optimizer of localsgd.optim"
    kind = type(given)
    if _is_of_torch(given):
        return f"{rule}, got torch's {kind.__name__}: import this class from localsgd.torch"
    if not hasattr(given, "step"):
        return f"{rule}, got {given!r}"
    members = [name for name in vars(InnerOptimizer) if not name.startswith("_")]
    missing = ", ".join(name for name in members if getattr_static(given, name, None) is None)
    return (
        f"{rule} or have the same members, got a {kind.__name__} without {missing}. For plain "
        "arrays, PostLocalSGDOptimizer takes one optimizer with step() and "
        'param_groups = [{"params": [w, b]}]'
    )


def optimizers_in(optim: Any) -> Sequence[Any]:
    """The optimizers that take the steps of an inner optimizer."""
    return optim.optimizers if isinstance(optim, Combined) else [optim]


def _shifted(key: Any, first: int) -> Any:
    """A parameter's key among those of all optimizers; torch numbers those of each from 0."""
    return key + first if isinstance(key, int) else key
