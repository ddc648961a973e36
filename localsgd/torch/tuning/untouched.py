"""Finds the weights that the optimizer leaves alone, so that rounds do, too."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from numbers import Real
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from localsgd.checks import digest_of
from localsgd.comm import Communicator, same_part
from localsgd.torch.device import hand_back, to_device, to_host
from localsgd.torch.distributed import outside_modes
from localsgd.torch.model import local_of
from localsgd.tuning.averager import AutoAverager
from localsgd.tuning.zeros import are_alike, common_zeros

# A matrix is pruned if all workers have the same zeros in it, at least this share.
_PRUNED_SHARE = 1 / 16
# Workers compare their zeros again after this many steps, if they have found any.
_PRUNED_STEPS = 64
# A sample misses the few rows that workers have filled in a table of zeros. So they also count the
# other values in this many pieces of a matrix.
_PIECES = 16
# A group whose rate has risen from 0 within this many periods takes turns with others.
_TURN_PERIODS = 2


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
            setting = self._averager.rule.plan.setting
            # Anchor and momentum may still have what such a codec has made of the zeros.
            lacks_zero = setting.bits in (1, 2) or setting.continues
            self.names = self._find(params, sample) if lacks_zero else []
            self.next_step = self._averager.step + _PRUNED_STEPS if self.names else None
        return {id(params[name]) for name in self.names if name in params}

    @contextmanager
    def keeping_common_zeros(self, params: Mapping[str, Tensor]) -> Iterator[None]:
        """A block that makes workers equal, after which the zeros of all return. Collective."""
        tensors = [local_of(params[name]) for name in self.names if name in params]
        workers = same_part(self._averager.comm)
        hand_back()
        masks = [_common_zeros(tensor, workers) for tensor in tensors]
        yield
        hand_back()
        with outside_modes():
            for tensor, mask in zip(tensors, masks, strict=True):
                tensor.data.masked_fill_(mask, 0)

    def _find(self, params: Mapping[str, Tensor], sample: Tensor) -> list[str]:
        zeros = to_host([sample])[0].numpy() == 0
        is_flat = all(param.dim() == 1 for param in params.values())
        own = {
            name: [digest_of(row)[:8], _nonzero_counts(local_of(param))]
            for (name, param), row in zip(params.items(), zeros, strict=True)
            if (param.dim() > 1 or is_flat) and _PRUNED_SHARE <= row.mean() < 1
        }
        of_workers = same_part(self._averager.comm).collect(own, label="pruned weights")
        everywhere = (name for name in own if all(name in other for other in of_workers))
        return [name for name in everywhere if are_alike([other[name] for other in of_workers])]


@outside_modes()
def _common_zeros(tensor: Tensor, workers: Communicator) -> Tensor:
    mask = common_zeros(to_host([tensor == 0])[0].numpy(), workers)
    return to_device([torch.from_numpy(mask)], [tensor.device])[0]


@outside_modes()
def _nonzero_counts(tensor: Tensor) -> list[int]:
    counts = torch.stack([piece.count_nonzero() for piece in tensor.chunk(_PIECES)])
    return to_host([counts])[0].tolist()


class Resting:
    """Knows the groups that a rate of 0 has frozen.

    A group that trains only in some steps may have that rate whenever a round arrives, and still
    needs the results.

    Attributes:
        last_pauses: for each group, the last step with a rate of 0; -1 if there was none.
        ended_pauses: the same, of the pauses after which the group has trained again.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self.last_pauses: list[int] = []
        self.ended_pauses: list[int] = []

    def record_rates(self, step: int) -> None:
        """Call it before each local step."""
        for index, group in enumerate(self._groups()):
            if index == len(self.last_pauses):
                self.last_pauses.append(-1)
                self.ended_pauses.append(-1)
            if _is_zero(group.get("lr")):
                self.last_pauses[index] = step
            else:
                self.ended_pauses[index] = self.last_pauses[index]

    def params(self, step: int, period: int) -> set[int]:
        """The ids of the parameters that rest in all groups that have them."""
        self.record_rates(step)
        resting: set[int] = set()
        moving: set[int] = set()
        for group, pause in zip(self._groups(), self.ended_pauses, strict=False):
            takes_turns = pause >= max(0, step - _TURN_PERIODS * period)
            rests = _is_zero(group.get("lr")) and not takes_turns
            (resting if rests else moving).update(map(id, group["params"]))
        return resting - moving

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._optimizers for group in optimizer.param_groups]


def _is_zero(rate: object) -> bool:
    if isinstance(rate, Tensor):
        # Reading a rate on a device would wait for it.
        return rate.is_cpu and not rate.any()
    return isinstance(rate, Real) and rate == 0
