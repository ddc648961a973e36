"""``Pinnable``: memory of the host that an accelerator copies to and from in every round."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from localsgd.comm.communicator import Array


@dataclass
class Pinnable:
    """The memory behind the buffers of fragments, which the arena of a device's model pins.

    An upload from pinned memory reads it at some later time. The next round is safe from that,
    since it begins with a download from the same device, which follows the upload. Any other write
    to a buffer must first call ``wait_for_device``.

    Attributes:
        blocks: the bytes to pin, which stay pinned as long as these views exist.
        device: the first device that has used them.
        wait_for_device: returns when that device no longer reads them.
    """

    blocks: Sequence[Array]
    device: object = None
    wait_for_device: Callable[[], None] = lambda: None
