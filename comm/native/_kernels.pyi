"""The interface of the modules ``_kernels128``, ``_kernels256`` and ``_kernels512``.

Arrays are contiguous, and their item size tells their dtype: bfloat16, float32 or float64. Messages
are bytes. A wrong length raises ValueError, and a wrong item size TypeError. Long calls release the
interpreter lock. The header files explain the groups of arguments.
"""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from numpy.typing import NDArray

type Array = NDArray[Any]
# arrays, weights, total
type Terms = tuple[Sequence[Array | None], Sequence[float], float]
# arrays, must_be_finite, is_relative
type Targets = tuple[Sequence[Array], bool, bool]
# formula, anchor, state, numbers
type OuterStep = tuple[int, Array, Array | None, Sequence[float]]
# format, block
type Scaled = tuple[int, int]
# codec, tiles, length, base, rounds_decoded
type Batch = tuple[Scaled, Array, int, Array | None, bool]
# structure, array type, dtype, the string "dtype", order in memory
type Template = tuple[object, type, object, str, Array]

class Kernels(Protocol):
    SOURCE_DIGEST: str
    VECTOR_BITS: int

    def vector_bits(self) -> int:
        """The width of this processor's vectors."""

    def mean(self, terms: Terms, step: OuterStep | None, targets: Targets, /) -> bool:
        """Writes the mean after the step; returns whether it is finite, if it must be."""

    def copy(
        self, sources: Sequence[Array], targets: Sequence[Array], must_be_finite: bool, /
    ) -> bool:
        """Copies the sources' elements, in order, to the targets; the result is as in ``mean``.

        All have one item size, and may have any dtype unless they must be finite.
        """

    def all_finite(self, values: Array, /) -> bool:
        """For bfloat16 and float32."""

    def add_bfloat16(self, values: Array, changes: Array, /) -> None: ...
    def sgd(
        self,
        params: Array,
        grad: Array,
        buffer: Array | None,
        lr: float,
        momentum: float,
        undamped: float,
        weight_decay: float,
        is_nesterov: bool,
        is_first: bool,
        /,
    ) -> None: ...
    def adam(
        self,
        params: Array,
        grad: Array,
        mean: Array,
        square: Array,
        weight_decay: float,
        shrinkage: float,
        share1: float,
        beta2: float,
        share2: float,
        correction2: float,
        eps: float,
        step_size: float,
        /,
    ) -> None: ...
    def encode_scaled(self, codec: Scaled, values: Array, scales: Array, codes: Array, /) -> bool:
        """False if numpy must encode the values, since the order of its sums could matter."""

    def decode_scaled(
        self, codec: Scaled, scales: Array, codes: Array, values: Array, /
    ) -> None: ...
    def encode_float16(self, values: Array, message: Array, /) -> None: ...
    def decode_float16(self, message: Array, values: Array, /) -> None: ...
    def largest(self, values: Array, block: int, k: int, places: Array, /) -> None: ...
    def encode_levels(self, matrix: Array, width: int, bits: int, record: Array, /) -> None: ...
    def decode_levels(
        self,
        records: Sequence[Array],
        shares: Sequence[float],
        width: int,
        bits: int,
        matrix: Array,
        /,
    ) -> None: ...
    def send(
        self,
        batch: Batch,
        values: Array,
        unsent: Array | None,
        message: Array,
        is_certain: Array,
        /,
    ) -> None:
        """Encodes ``values + unsent - base``; ``is_certain`` is as ``encode_scaled``, by tile."""

    def combine(
        self,
        batch: Batch,
        messages: Terms,
        home: int,
        own: Array | None,
        step: OuterStep | None,
        is_direct: bool,
        checks: bool,
        targets: Targets,
        /,
    ) -> bool:
        """As ``mean``, for the hosts' messages; with ``checks``, only finite means are stepped."""

    def apply(
        self,
        batch: Batch,
        sent: Array | None,
        values: Array | None,
        unsent: Array | None,
        result: Array | None,
        targets: Targets,
        /,
    ) -> bool:
        """Keeps what ``sent`` has lost of ``values``, and decodes ``result``; as ``mean``."""

    def make_plan(
        self,
        route: int,
        rank: int,
        pages: Sequence[Array],
        fields: tuple[int, ...],
        blocks: tuple[Sequence[Array], ...],
        itemsize: int,
        sizes: tuple[int, ...],
        windows: int,
        /,
    ) -> object:
        """A ``ReductionPlan`` for ``run_plan``; it keeps the pages and the blocks."""

    def run_plan(
        self,
        plan: object,
        arrays: Sequence[Array],
        step: OuterStep | None,
        must_be_finite: bool,
        header: bytes,
        name: str,
        number: int,
        needs_enter: bool,
        poll_s: float,
        enter: Callable[[], tuple[Sequence[float], float]],
        wait: Callable[[], None],
        /,
    ) -> tuple[bool, float]:
        """Takes the mean; returns whether it is finite, and the seconds that it has polled.

        After ``poll_s`` at a barrier, it calls ``enter`` at the first and ``wait`` at later ones.
        It also calls ``enter`` if the headers differ; that returns the weights and their sum.
        """

    def matching_arrays(self, tree: object, template: Template, /) -> tuple[Array, ...] | None:
        """The arrays of a tree, or None unless they fit and are contiguous, writeable and apart."""

    def publish(self, counter: memoryview, value: int, /) -> None:
        """Stores a 64-bit counter after all earlier reads and writes of this thread."""

    def all_reached(self, counters: tuple[memoryview, ...], value: int, /) -> bool:
        """Whether all have at least this value; later reads see what their owners published."""
