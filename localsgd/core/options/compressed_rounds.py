"""Compressed rounds: hosts send how far their parameters are from those after the last round.

This file keeps the arrays of such rounds, and ``comm/reduction/passes.py`` has their arithmetic.
The ranks of a host average exactly before they send. The owner's own values are compressed, too, so
all hosts are treated equally; in the papers, each worker's values are compressed once. Rounds of
smaller groups, and those at the start in which workers train synchronously, are exact.
"""

from __future__ import annotations

from collections.abc import Sequence

from localsgd.checks import agreed_among, checked_flag, digest_of
from localsgd.comm import NON_MEMBER, MismatchError
from localsgd.comm.codecs import Codec, Compression, RandomK, TopK, check
from localsgd.comm.communicator import Communicator
from localsgd.store import ANEW, OF_HOST, OF_OWNER, SAME_ON_HOSTS, Flat, Form, Keep, Kept

_FORM = Form(
    lambda rounds, arrays: [
        {
            "rounds": rounds,
            "agreed": of["agreed"],
            "unsent": {name: array for name, array in of.items() if name != "agreed"},
        }
        for of in arrays
    ],
    lambda saved: (
        max((of["rounds"] for of in saved), default=0),
        [{"agreed": of["agreed"], **of["unsent"]} for of in saved],
    ),
)


class CompressedRounds:
    """The compression of one averager; without a codec it does nothing.

    Attributes:
        wanted: whether there is a codec.
        kept: the parameters after the last round, and the values that were not sent.
    """

    def __init__(
        self,
        codec: Codec | None,
        comm: Communicator,
        *,
        error_feedback: bool,
        anchors: Kept | None = None,
    ) -> None:
        """``agree`` checks the arguments.

        Args:
            anchors: for direct rounds, the arrays of the outer steps; then no others are kept.
        """
        self._codec = codec
        self._comm = comm
        self._feeds_back = error_feedback
        self._anchors = anchors
        self.wanted = codec is not None
        self.kept = Kept(comm, self._keeps, _FORM, missing_elsewhere=ANEW)

    def _keeps(self) -> dict[str, Keep]:
        if self._codec is None or self._anchors is not None:
            return {}
        if self._comm is NON_MEMBER or len(self._comm.topology.hosts) == 1:
            return {}
        agreed = {"agreed": Keep("values", SAME_ON_HOSTS, wide=False)}
        unsent = {"values": Keep(place=OF_HOST), "result": Keep(place=OF_OWNER)}
        return {**agreed, **unsent} if self._feeds_back else agreed

    def agree(self, outer: object | None) -> None:
        """Checks that the codec is equal on all ranks, valid, and works with the outer optimizer.

        After an outer step, workers continue from the part that was sent, but the anchor has all of
        it. If a codec sends only few values and the rest later, these two diverge. Collective.
        """
        codec = self._codec

        def prepare() -> list[str]:
            if codec is not None and not isinstance(codec, Codec):
                raise TypeError(f"compress must be a codec of localsgd.codecs, got {codec!r}")
            feeds_back = checked_flag("error_feedback", self._feeds_back)
            if codec is not None and feeds_back and getattr(codec, "unbiased", False):
                raise ValueError(
                    "an unbiased codec needs error_feedback=False, since its errors would grow, "
                    f"got {codec.name}"
                )
            is_few = isinstance(codec, TopK) and 2 * codec.k < codec.block
            is_few = is_few or (isinstance(codec, RandomK) and codec.share < 1)
            if codec is not None and is_few and feeds_back and self.acts and outer is not None:
                raise ValueError(
                    "an outer optimizer must have a codec that sends all values, or the larger "
                    f"half of them, got {codec.name}: use SparseAverager, or error_feedback=False"
                )
            return [self.words]

        agreed_among(self._comm, "codecs", prepare, lambda lines: lines)

    @property
    def words(self) -> str:
        """A description that must be equal on all ranks."""
        codec = self._codec
        return "none" if codec is None else f"{codec.name}, error feedback {self._feeds_back}"

    @property
    def acts(self) -> bool:
        """Whether rounds are compressed through owners: there are a codec and several hosts."""
        return self.kept.is_needed

    @property
    def codec(self) -> Codec | None:
        """The codec, if it ``acts``."""
        return self._codec if self.acts else None

    def begin(self, buffers: Sequence[Flat], *, are_equal: bool = False) -> None:
        """Starts from the current values of the buffers, or from loaded ones. Collective.

        Args:
            are_equal: whether the ranks have just compared their values.

        Raises:
            TypeError, ValueError, MismatchError: if the codec does not work with a buffer, or the
                ranks' values differ.
        """
        bases = self._bases
        if self._codec is not None and bases.is_needed:
            compares = not (are_equal or bases.is_loaded)
            has_begun = self.acts and self.kept.begun
            require_equal(buffers, self._codec, self._comm, compares=compares, has_begun=has_begun)
        self.kept.begin(buffers)

    def use(self, codec: Codec) -> None:
        """Replaces the codec; what the former one has not sent is sent later."""
        self._codec = codec

    def codecs(self, buffers: Sequence[Flat], *, on_device: bool) -> list[Compression]:
        """The compression of every buffer in a round of all; none if nothing is compressed.

        With ``on_device`` a device may keep the arrays, unless they must outlive a lost worker.
        """
        bases = self._bases
        if self._codec is None or not bases.is_needed:
            return []
        bases.require_begun()
        return [
            Compression(
                self._codec,
                arrays,
                self._comm.held(buffer.layout.count),
                seed=(self._comm.rank, bases.rounds),
                is_direct=self._anchors is not None,
                may_leave_host=on_device and not bases.may_fail,
            )
            for buffer, arrays in zip(buffers, bases.lendable_arrays(), strict=True)
        ]

    @property
    def _bases(self) -> Kept:
        """Has the values from which hosts send their distance."""
        return self.kept if self._anchors is None else self._anchors

    def settle(self, buffers: Sequence[Flat], *, initial: bool = False) -> None:
        """Records a completed round of all; ``initial`` if it was exact."""
        if initial and self.kept.arrays:
            self.kept.set("agreed", buffers)
        elif self.kept.arrays:
            self.kept.rounds += 1


def require_equal(
    buffers: Sequence[Flat],
    codec: Codec,
    comm: Communicator,
    *,
    compares: bool,
    has_begun: bool = False,
) -> None:
    """Checks that the codec can encode the buffers, and compares them if asked. Collective."""

    def prepare() -> list[str]:
        for buffer in buffers:
            check(codec, buffer.dtype, buffer.layout.count)
        if not compares or any(getattr(it, "is_divided", False) for it in buffers):
            return []
        return [f"parameters with digest {digest_of(b.flat)[:16]}" for b in buffers]

    what = "initial values of compressed rounds"
    try:
        agreed_among(comm, what, prepare, lambda lines: lines, by_part=True)
    except MismatchError as error:
        if "with digest" not in str(error):
            raise
        advice = "To resume between two rounds, call load_state_dict() before begin()"
        if has_begun:
            advice = "To start again from the workers' mean, call reset() before begin()"
        raise MismatchError(f"{error}. {advice}") from None
