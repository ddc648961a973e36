"""Finds the weights that the optimizer leaves alone, so that rounds do, too."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from numbers import Real

from torch import Tensor
from torch.optim import Optimizer

from localsgd.auto import AutoAverager
from localsgd.checks import digest_of
from localsgd.comm import same_part
from localsgd.torch.device import to_host

# A matrix is pruned if all workers have the same zeros in it, at least this share.
_PRUNED_SHARE = 1 / 16
# Workers compare their zeros again after this many steps, if they have found any.
_PRUNED_STEPS = 64


class Pruned:
    """Knows the matrices whose zeros need protection from the codecs that have no zero.

    Attributes:
        names: theirs.
        next_step: the step from which workers compare their zeros again; None for never.
    """

    def __init__(self, averager: AutoAverager) -> None:
        self._averager = averager
        self.names: list[str] = []
        self.next_step: int | None = 0

    def seek_again(self) -> None:
        self.names = []
        self.next_step = self._averager.step

    def among(self, params: Mapping[str, Tensor], sample: Tensor) -> set[int]:
        """Their ids; ``sample`` has a row for each parameter. Collective if they are sought."""
        if self.next_step is not None and self._averager.step >= self.next_step:
            setting = self._averager.plan.setting
            # Anchor and momentum may still have what such a codec has made of the zeros.
            lacks_zero = setting.bits in (1, 2) or setting.continues
            self.names = self._find(params, sample) if lacks_zero else []
            self.next_step = self._averager.step + _PRUNED_STEPS if self.names else None
        return {id(params[name]) for name in self.names if name in params}

    def _find(self, params: Mapping[str, Tensor], sample: Tensor) -> list[str]:
        zeros = to_host([sample])[0].numpy() == 0
        is_flat = all(param.dim() == 1 for param in params.values())
        own = {
            name: digest_of(row)[:8]
            for (name, param), row in zip(params.items(), zeros, strict=True)
            if (param.dim() > 1 or is_flat) and _PRUNED_SHARE <= row.mean() < 1
        }
        of_workers = same_part(self._averager.comm).collect(own, label="pruned weights")
        return [name for name in own if all(other.get(name) == own[name] for other in of_workers)]


def resting_in(optimizers: Sequence[Optimizer]) -> set[int]:
    """The ids of the parameters whose rate is known to be 0 in all groups that have them."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    resting = {id(param) for it in groups if _is_zero(it.get("lr")) for param in it["params"]}
    moving = (it["params"] for it in groups if resting and not _is_zero(it.get("lr")))
    return resting - {id(param) for params in moving for param in params}


def _is_zero(rate: object) -> bool:
    if isinstance(rate, Tensor):
        # Reading a rate on a device would wait for it.
        return rate.is_cpu and not rate.any()
    return isinstance(rate, Real) and rate == 0
