"""Compressed rounds: hosts send how far their parameters are from those after the last round.

With r the parameters after the last round, C a codec, and e what a host has not sent so far:

    sends   C(x - r + e)      keeps   e = x - r + e - C(…)      counts as   r + C(…)

The owner of a part does the same with the result, and every rank ends with r + C(…), the next r.
The owner's own values are compressed, too, so all hosts are treated equally; in the papers, each
worker's values are compressed once. The ranks of a host average exactly before that. Rounds of
smaller groups, and those at the start in which workers train synchronously, are exact.

Sources: error feedback, Karimireddy et al. (arXiv 1901.09847); on the way back as well, Tang et
al., DoubleSqueeze (arXiv 1905.05957).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from localsgd.checks import agreed_among, checked_flag, digest_of
from localsgd.comm import NON_MEMBER, MismatchError
from localsgd.comm.codecs import Changes, Codec, RandomK, TopK, Way, check, keyed_at
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.dtypes import work_dtype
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

    def __init__(self, codec: Codec | None, comm: Communicator, *, error_feedback: bool) -> None:
        """``agree`` checks the arguments."""
        self._codec, self._comm, self._feeds_back = codec, comm, error_feedback
        self.wanted = codec is not None
        self.kept = Kept(comm, self._keeps, _FORM, missing_elsewhere=ANEW)

    def _keeps(self) -> dict[str, Keep]:
        if self._codec is None or self._comm is NON_MEMBER or len(self._comm.topology.hosts) == 1:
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
        """Whether anything is compressed: there are a codec and more than one host."""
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
        if self._codec is not None and self.acts:
            compares = not (are_equal or self.kept.is_loaded)
            require_equal(
                buffers, self._codec, self._comm, compares=compares, has_begun=self.kept.begun
            )
        self.kept.begin(buffers)

    def use(self, codec: Codec) -> None:
        """Replaces the codec; what the former one has not sent is sent later."""
        self._codec = codec

    def codecs(self, buffers: Sequence[Flat]) -> list[Compression]:
        """The compression of every buffer in a round of all; none if nothing is compressed."""
        codec, comm = self._codec, self._comm
        if codec is None or not self.acts:
            return []
        self.kept.require_begun()
        return [
            Compression(codec, arrays, comm.held(buffer.layout.count), comm.rank, self.kept.rounds)
            for buffer, arrays in zip(buffers, self.kept.next_arrays, strict=True)
        ]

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


class Compression:
    """The codec of one round for one buffer, with the arrays for the parts that this rank combines.

    Attributes:
        name: of the codec.
        codec: that of the messages.
        is_relative, is_divided: as in ``PlacedCodec``.
    """

    is_relative = is_divided = False

    def __init__(
        self, codec: Codec, kept: Mapping[str, Array], held: Sequence[slice], rank: int, rounds: int
    ) -> None:
        """
        Args:
            kept: under "agreed" the parameters after the last round; if kept, the values not sent.
            held: the parts of the buffer in these arrays, sorted.
            rounds: the number of rounds so far.
        """
        self.name = f"{codec.name}{'' if 'values' in kept else ' without error feedback'}"
        self.codec, self._kept, self._held = codec, kept, held
        self._rank, self._rounds = rank, rounds
        # By its start, what is not sent of each part. It counts once the part's result is known,
        # since values are encoded before the ranks have compared their calls.
        self._left: dict[int, Array] = {}

    def encoded_bytes(self, count: int) -> int:
        return self.codec.encoded_bytes(count)

    def changes(self, part: slice) -> Changes:
        begin = self._place_of(part.start)
        own = {name: it[begin : begin + part.stop - part.start] for name, it in self._kept.items()}
        return Changes(own.pop("agreed"), own)

    def at(self, part: slice, way: Way) -> Codec:
        begin = self._place_of(part.start)
        here = slice(begin, begin + part.stop - part.start)
        unsent = self._kept.get(way)
        if way == "result" and part.start in self._left:
            self._kept["values"][here] = self._left.pop(part.start)
        return _Place(
            self.codec.name,
            keyed_at(self.codec, self._rank, self._rounds, way, part.start),
            self._kept["agreed"][here],
            None if unsent is None else unsent[here],
            self._left if way == "values" else None,
            part.start,
        )

    def _place_of(self, element: int) -> int:
        """The position of a buffer's element in the arrays."""
        begin = 0
        for part in self._held:
            if part.start <= element < part.stop:
                return int(begin + element - part.start)
            begin += part.stop - part.start
        return 0


@dataclass
class _Place:
    """The codec for one part: adds what was not sent before, and saves what is not sent now.

    Attributes:
        agreed, unsent: the arrays for this part; None without error feedback.
        left: where to save what is not sent, by the part's start; None for results, which change
            ``unsent`` and ``agreed`` at once.
    """

    name: str
    codec: Codec
    agreed: Array
    unsent: Array | None
    left: dict[int, Array] | None
    start: int

    def encoded_bytes(self, count: int) -> int:
        return self.codec.encoded_bytes(count)

    def encode(self, values: Array, message: Array) -> None:
        wide = work_dtype(values.dtype)
        if self.unsent is None:
            self.codec.encode(np.subtract(values, self.agreed, dtype=wide), message)
            return
        wanted = np.add(values, self.unsent, dtype=wide)
        moved = wanted - self.agreed
        self.codec.encode(moved, message)
        found = moved if values.dtype == wide else np.empty_like(values)
        self._add_decoded(message, found)
        if self.left is None:
            np.subtract(wanted, found, out=self.unsent)
        else:
            self.left[self.start] = np.subtract(wanted, found, out=wanted)

    def decode(self, message: Array, values: Array) -> None:
        self._add_decoded(message, values)
        if self.left is None:
            self.agreed[...] = values

    def _add_decoded(self, message: Array, values: Array) -> None:
        """The sum of the last parameters and the decoded message, in the dtype of the values."""
        wide = work_dtype(values.dtype)
        moved = values if values.dtype == wide else np.empty(values.size, wide)
        self.codec.decode(message, moved)
        moved += self.agreed
        if moved is not values:
            values[...] = moved
