"""``Mirror``: gives all workers the buffers of the first in synchronous steps, as DDP does."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from localsgd.comm.communicator import Communicator
from localsgd.torch.device import link_for, to_host, upload
from localsgd.torch.device.forms import without_repeats
from localsgd.torch.model import ModuleBuffers

_LABEL = "buffers of a synchronous step"


class Mirror:
    """Copies the buffers that have changed on any worker; constant ones are sent only once.

    Between linked devices it copies all, as DDP does, since finding the changes needs a wait.
    """

    def __init__(self, buffers: ModuleBuffers) -> None:
        self._buffers, self._agreed = buffers, dict[str, Tensor]()

    def copy_from_first(self, group: Communicator, *, gives: bool, is_linked: bool) -> None:
        """Collective. The first worker is one that ``gives``, if possible with finite buffers.

        Args:
            is_linked: whether the gradients were averaged between the devices.
        """
        found = self._buffers.affecting_steps()
        if not found:
            return
        # ``data`` leaves the version, which graphs that are still needed have recorded.
        tensors = [without_repeats(tensor.data) for tensor in found.values()]
        if is_linked and (link := link_for(group, tensors)) is not None:
            self._agreed.clear()
            link.copy_from_first(tensors, gives=gives)
            return
        values = dict(zip(found, to_host(tensors), strict=True))
        changed = [not _same(it, self._agreed.get(name)) for name, it in values.items()]
        news = (it for it, is_new in zip(values.values(), changed, strict=True) if is_new)
        merit = 2 * gives + all(bool(it.isfinite().all()) for it in news)
        votes = np.array([merit * group.size + group.size - 1 - group.rank, *changed], np.int32)
        group.allreduce(votes, "max", label=_LABEL)
        sent = [index for index, is_new in enumerate(votes[1:]) if is_new]
        if not sent:
            return
        names = [[*values][index] for index in sent]
        parts = [values[name].contiguous().reshape(-1).view(torch.uint8) for name in names]
        message = torch.cat(parts)
        group.broadcast(message.numpy(), group.size - 1 - int(votes[0]) % group.size)
        for name, part in zip(names, torch.split(message, [*map(len, parts)]), strict=True):
            self._agreed[name] = part.clone().view(values[name].dtype).view(values[name].shape)
        upload((tensors[i], self._agreed[name]) for i, name in zip(sent, names, strict=True))


def _same(values: Tensor, before: Tensor | None) -> bool:
    return before is not None and before.dtype == values.dtype and torch.equal(values, before)
