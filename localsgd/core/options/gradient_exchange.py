"""``Exchange``: averages gradients in 4 or 2 bits, while later ones are still being computed.

The ranks of a host first take their exact mean. Each host sends that to all others, encoded, and
every rank decodes the same messages in the same order, also that of its own host. So all ranks get
the same bits, and nothing is kept from one step to the next.

``pieces.py`` cuts the gradients, ``comm/codecs/levels.py`` encodes the pieces, and
``comm/groups/relay.py`` sends them. For devices, ``torch/gradients/device_codec.py`` has the codec,
and ``torch/gradients/on_device.py`` orders its stream with that of the training.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

from localsgd.comm import native
from localsgd.comm.codecs import Codec
from localsgd.comm.codecs.levels import Levels
from localsgd.comm.communicator import Array, Communicator, Request
from localsgd.comm.groups.group import Group
from localsgd.comm.groups.relay import Piece
from localsgd.core.options.gradient_persistence import watched
from localsgd.core.options.gradient_pieces import HostPiece, Layout, layouts_of

type MakePiece = Callable[[Levels, Layout, dict[int, float]], Piece]


def codec_among(comm: Communicator, codec: Codec | Levels | None) -> Codec | Levels | None:
    """The codec that these ranks use; those of one host have nothing to exchange."""
    return None if isinstance(codec, Levels) and len(comm.topology.hosts) == 1 else codec


class Exchange:
    """The means of gradients over ranks on several hosts; valid until the ranks change.

    Attributes:
        host: the ranks of this host; None if this is the only one.
    """

    def __init__(self, comm: Communicator, codec: Levels) -> None:
        """The first one of a group is collective."""
        self._comm = cast(Group, comm)
        self._codec = codec
        # Empty while the ranks compare them, and if that has failed.
        self._weights: Sequence[float] = [1.0] * comm.size
        self._weighing: Request | None = None
        self.host = self._comm.host_group()

    def weigh(self, weight: float, label: str) -> None:
        """Sets this rank's weight, and checks in the background that all have this label."""

        def compare(_: Communicator) -> None:
            self._weights = ()
            self._weights = self._comm.agree_on_weights(
                weight, label, f"in {self._codec.bits} bits"
            )

        self._weighing = self._comm.start(compare)

    def start(
        self,
        gradients: Sequence[Array],
        memory: Array | None = None,
        on_end: Callable[[], None] = lambda: None,
    ) -> None:
        """Starts replacing contiguous arrays of one dtype by their means. Collective.

        Args:
            memory: a flat buffer that consists of them, if there is one.
            on_end: called in the background when they have their means, or after an error.
        """

        def prepare() -> Sequence[Piece]:
            flats = [grad.reshape(-1) for grad in gradients] if memory is None else [memory]
            if self.host is not None and self._home in self._shares():
                weight = self._weights[self._comm.rank]
                for flat in flats:
                    self.host.allreduce(flat, "mean", weight=weight, label="gradients")
            return self._pieces(gradients, partial(HostPiece, gradients))

        native.report_if_missing()
        self._comm.relay.start(prepare, on_end)

    def start_between_hosts(
        self,
        gradients: Sequence[Any],
        make_piece: MakePiece,
        on_end: Callable[[], None],
        is_ready: Callable[[], bool],
    ) -> None:
        """As ``start``, for gradients in other memory, which are equal within each host."""
        self._comm.relay.start(partial(self._pieces, gradients, make_piece), on_end, is_ready)

    def wait(self) -> None:
        """Returns when all gradients have their means.

        Raises:
            NoWeight, MismatchError: on every rank, for the arguments of ``weigh``.
            RankFailure: if a rank is lost.
        """
        try:
            self._comm.relay.wait()
        finally:
            if self._weighing is not None:
                self._weighing.wait()

    @property
    def _home(self) -> int:
        return self._comm.topology.host_of[self._comm.rank]

    def _shares(self) -> dict[int, float]:
        hosts = self._comm.topology.hosts if self._weights else ()
        totals = [sum(self._weights[rank] for rank in ranks) for ranks in hosts]
        return {host: total / sum(totals) for host, total in enumerate(totals) if total}

    def _pieces(self, gradients: Sequence[Any], make_piece: MakePiece) -> Sequence[Piece]:
        if not (shares := self._shares()) or not gradients:
            return ()
        shapes = tuple(tuple(grad.shape) for grad in gradients)
        layouts = layouts_of(self._codec, shapes, gradients[0].itemsize)
        pieces = ((make_piece(self._codec, layout, shares), layout) for layout in layouts)
        return [
            watched(piece, self._comm, self._codec, layout, [*shares]) for piece, layout in pieces
        ]
