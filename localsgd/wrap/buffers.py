"""The buffers of a wrapped model: DDP copies them in synchronous steps, and rounds average them."""

from __future__ import annotations

from collections.abc import Callable, Collection

from torch import Tensor, nn

from localsgd.arrays import Rule
from localsgd.comm import Communicator
from localsgd.torch.arrays import ModuleBuffers
from localsgd.torch.arrays.buffers import members_of, settled_rules


class LocalBuffers(ModuleBuffers):
    """Buffers that are averaged only between local steps.

    Attributes:
        is_synchronous: whether all workers average the gradients of the next step.
    """

    is_synchronous: Callable[[], bool]

    def join(self, group: Communicator, weight: float | None) -> None:
        if not self.is_synchronous():
            super().join(group, weight)

    def affecting_steps(self) -> dict[str, Tensor]:
        return {}


def local_buffers(
    model: nn.Module, copied: Collection[Tensor], comm: Communicator
) -> LocalBuffers | None:
    """Those of the buffers that DDP has ``copied`` that rounds average; None if none. Collective.

    Each worker keeps its caches, and the statistics of its normalizations, which suit its weights.
    """
    members, copies = members_of(model), {*map(id, copied)}
    shared = {
        name
        for name, member in members.items()
        if id(member.tensor()) in copies
        and member.persistent
        and not hasattr(member.module(), "running_var")
    }
    if not shared:
        return None
    rules: dict[str, Rule] = {
        name: rule if name in shared and rule != "equal" else "keep"
        for name, rule in settled_rules(model, None).items()
    }
    buffers = LocalBuffers(model, comm, rules)
    buffers.allow_resizing(model)
    return buffers
