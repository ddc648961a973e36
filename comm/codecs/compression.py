"""``Compression``: a codec with the state of a round, which ``allreduce`` takes as its codec."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from ..topology import position_in
from .codec import Codec

if TYPE_CHECKING:
    from ..reduction.memory import Device

# What a message contains: a host's values for the owner of a part, or the result from the owner.
type Way = Literal["values", "result"]


@dataclass(frozen=True)
class Compression:
    """Describes one compressed mean of one buffer; ``reduction/passes.py`` has the arithmetic.

    Attributes:
        codec: that of the messages.
        kept: the arrays that last from round to round. Hosts send their distance from the *base*,
            which is "agreed", or "anchor" in a direct round. With error feedback, "values" and
            "result" have what the messages of these ways have not sent. Without arrays, hosts send
            the values themselves.
        held: the parts of the buffer that these arrays have, one after the other.
        seed: what distinguishes the random numbers of this rank and round; None leaves the codec's.
        is_direct: whether every host sends its message to all others, and updates all elements.
        is_relative: whether a rank ends with the result minus its own values.
        is_divided: whether the ranks of each host have equal values, so that each one reads and
            writes only the parts that it holds, and only in its own buffer.
        may_leave_host: whether a device that has the values may compute, and keep the arrays.
        device: has the values instead of the buffer; ``kept`` then has its tensors.
    """

    codec: Codec
    kept: Mapping[str, Any] = field(default_factory=dict)
    held: Sequence[slice] = ()
    seed: tuple[int, int] | None = None
    is_direct: bool = False
    is_relative: bool = False
    is_divided: bool = False
    may_leave_host: bool = False
    device: Device | None = None

    @property
    def name(self) -> str:
        """A description that must be equal on all ranks."""
        if self.is_direct:
            return f"{self.codec.name}, direct"
        return self.codec.name + ("" if "values" in self.kept else " without error feedback")

    def encoded_bytes(self, count: int) -> int:
        """As that of the codec."""
        return self.codec.encoded_bytes(count)

    def base(self, part: slice) -> Any | None:
        """The base of these elements of the buffer, as a view."""
        return self._view("anchor" if self.is_direct else "agreed", part)

    def unsent(self, part: slice, way: Way) -> Any | None:
        """What has not been sent of these elements, as a view."""
        return self._view(way, part)

    def _view(self, name: str, part: slice) -> Any | None:
        return self.kept[name][position_in(self.held, part)] if name in self.kept else None
