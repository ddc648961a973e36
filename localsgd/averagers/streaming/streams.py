"""``Streams``: a ``Stream`` for each fragment of a model, and the memory of their buffers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy
from itertools import chain
from typing import Literal

from localsgd.arrays import Arena, Plan, checked_plan, fragments_of
from localsgd.arrays.pinnable import Pinnable
from localsgd.averagers.streaming.fragment import Fragment, can_divide
from localsgd.averagers.streaming.stream import Stream
from localsgd.checks import agreed_among
from localsgd.comm import Codec
from localsgd.comm.changes import Change
from localsgd.comm.communicator import Communicator
from localsgd.core.kept_arrays import Use
from localsgd.core.options.anchored import AnchoredArrays
from localsgd.core.options.compressed_rounds import CompressedRounds
from localsgd.core.options.merges import Merges
from localsgd.core.options.outer_steps import OuterSteps
from localsgd.core.schedules import Streaming
from localsgd.store import Entries, Group, Parameter, Parameters, Pool

# Where the fragments have their values during a round.
type _Sharing = Literal["own buffers", "one buffer", "in place"]


class Streams(AnchoredArrays):
    """The kept arrays of streaming, which belong to fragments instead of the whole model.

    Attributes:
        plan: the names in every fragment, or their number.
        apply_all: applies the results of all running rounds to these arenas.
        serial: the schedule, if it runs one round at a time and nothing reads the buffers between
            rounds; otherwise None. Without fault tolerance, the fragments then share one buffer,
            and a blocking round of the whole model needs none.
        has_rounds: if not, parameters outside of arenas get no buffers.
    """

    has_rounds = True
    are_of_fragments = True
    streams: Sequence[Stream] = ()
    serial: Streaming | None = None
    apply_all: Callable[[Sequence[Arena]], None]
    _codec: Codec | None = None
    _shared_as: _Sharing | None = None
    _are_equal = False

    def divide(
        self,
        plan: int | Plan,
        codec: Codec | None,
        *,
        error_feedback: bool,
        direct: bool = False,
    ) -> None:
        """Creates the streams, each with its own anchor, compression and arrays of a method.

        Args:
            direct: whether hosts exchange their changes directly; needs a codec and ``optimizer``.
        """
        self.plan = plan
        self._codec = codec
        may_fail = any(kept.may_fail for kept in self)
        self.streams = [
            self._new_stream(error_feedback=error_feedback, direct=direct)
            for _ in range(fragments_of(plan))
        ]
        compresses = self.streams[0].group.kept["compression"].is_needed
        self.is_always_divided = self.optimizer is not None or compresses
        for kept in self:
            kept.may_fail = may_fail

    def _new_stream(self, *, error_feedback: bool, direct: bool) -> Stream:
        comm = self._comm
        merges = None
        if self.merges is not None:
            merges = Merges(comm, self.merges.method, self.optimizer, self.counts)
        # A merge takes the outer step itself.
        optimizer = self.optimizer if merges is None else None
        outer = OuterSteps(optimizer, comm, self.counts, on_every_host=direct)
        compressed = CompressedRounds(
            self._codec, comm, error_feedback=error_feedback, anchors=outer.kept if direct else None
        )
        return Stream(comm, outer, compressed, merges, self._rounds)

    def groups(self, parameters: Parameters | None) -> Sequence[Group]:
        return [stream.group for stream in self.streams]

    @property
    def are_needed(self) -> bool:
        return True

    @property
    def begun(self) -> bool:
        return all(stream.begun for stream in self.streams)

    def begin(self, arenas: Sequence[Arena]) -> None:
        """Divides the model into fragments, with the current parameters as anchors. Collective.

        Raises:
            ValueError: on every rank, if the fragments do not fit the parameters.
        """
        if not (self.has_rounds or all(arena.has_memory for arena in arenas)):
            self.streams[0].set_fragment(Fragment((), ()))
            return
        plan = agreed_among(
            self._comm,
            "fragments",
            lambda: _names(self.plan, arenas),
            lambda fragments: [repr(names) for names in fragments],
            by_part=True,
        )
        fragments = self._allocate(plan, arenas)
        for stream, fragment in zip(self.streams, fragments, strict=True):
            stream.begin(fragment, arenas, are_equal=self._are_equal)
        for stream in self.streams:
            stream.restore_loaded_result()

    @contextmanager
    def of_equal_workers(self) -> Iterator[None]:
        """A block right after the workers were made equal, in which ``begin`` need not compare."""
        self._are_equal = True
        try:
            yield
        finally:
            self._are_equal = False

    def continue_with_codec(self, codec: Codec, arenas: Sequence[Arena]) -> None:
        """Keeps all arrays for another codec, ``optimizer`` and ``serial``. Collective.

        No round may be running.
        """
        self._codec = codec
        fragments = [stream.fragment for stream in self.streams]
        if self._sharing(arenas) != self._shared_as:
            fragments = self._allocate(_names(self.plan, arenas), arenas)
        for stream, fragment in zip(self.streams, fragments, strict=True):
            stream.continue_with(fragment, codec, self.optimizer)

    @property
    def saves_memory(self) -> bool:
        """Whether the fragments share their buffers."""
        return self.serial is not None and not self.streams[0].may_fail

    def _sharing(self, arenas: Sequence[Arena]) -> _Sharing:
        """Collective, since hosts may differ in whether their rounds stay on a device."""
        if self.serial is None or not self.saves_memory:
            return "own buffers"
        is_whole = len(self.streams) == 1 and not self.serial.delay
        is_on_host = not self._rounds.on_device and all(arena.has_memory for arena in arenas)
        if is_whole and all(self._comm.collect_ranks(is_on_host, label="the buffers of rounds")):
            return "in place"
        return "one buffer"

    def _allocate(self, plan: Plan, arenas: Sequence[Arena]) -> list[Fragment]:
        """New fragments, in memory that workers average in place. Collective."""
        lengths = [Fragment.lengths(names, arenas) for names in plan]
        self._shared_as = self._sharing(arenas)
        if self._shared_as == "in place":
            return [Fragment.in_place(arenas)]
        if self._shared_as == "own buffers":
            pool = Pool(self._comm, chain(*lengths))
            fragments = [Fragment(names, arenas, pool.allocate) for names in plan]
            _allow_pinning(fragments, pool)
            return fragments
        is_private = self._codec is not None and can_divide(arenas)
        pool = Pool(None if is_private else self._comm, max(lengths, key=Pool.nbytes))
        # Each copy of the pool hands out the same memory.
        fragments = [Fragment(names, arenas, copy(pool).allocate) for names in plan]
        _allow_pinning(fragments, pool, self._comm if is_private else None)
        return fragments

    def begin_alone(self, parameters: Parameters) -> None:
        for stream, names in zip(self.streams, _names(self.plan, parameters.arenas), strict=True):
            stream.set_fragment(Fragment(names, parameters.arenas))
        super().begin_alone(parameters)

    def clear(self) -> None:
        for stream in self.streams:
            stream.reset()
        super().clear()

    def change(
        self,
        before: Parameters,
        now: Parameters,
        origins: Mapping[Parameter, Parameter],
        begin: Callable[[], None],
    ) -> None:
        # Running rounds belong to the former parameters.
        self.apply_all(before.arenas)
        super().change(before, now, origins, begin)

    def entries(self, use: Use) -> dict[str, Entries]:
        fragments = [stream.entries(use) for stream in self.streams]
        return {**super().entries(use), "fragments": fragments}

    def prepare_for_losses(self) -> None:
        for stream in self.streams:
            stream.wait()
        if self.saves_memory and self.begun:
            fragments = [stream.fragment for stream in self.streams]
            parts = [part for fragment in fragments for part in fragment.parts]
            pool = Pool(self._comm, [(part.layout.count, part.dtype) for part in parts])
            for fragment in fragments:
                fragment.move(pool.allocate)
            _allow_pinning(fragments, pool)
        super().prepare_for_losses()

    def regroup(self, parameters: Parameters | None, change: Change) -> None:
        """Running rounds are canceled as if they had not started, also if a worker joins."""
        samples = self._rounds.counting.ledger.samples
        for index, stream in enumerate(self.streams):
            if stream.cancel() and stream.samples is not None:
                samples[index] = stream.samples + (samples[index] or 0)
        if parameters is not None and self.begun:
            arenas = parameters.arenas
            fragments = [stream.fragment for stream in self.streams]
            if change.grown:
                fragments = self._allocate(_names(self.plan, arenas), arenas)
            for stream, fragment in zip(self.streams, fragments, strict=True):
                stream.move_to(fragment, arenas)
        super().regroup(parameters, change)

    def start_rounds(self) -> None:
        for stream in self.streams:
            stream.start_deferred()

    def finish_rounds(self) -> None:
        for stream in self.streams:
            stream.try_wait()

    @contextmanager
    def at_rest(self) -> Iterator[None]:
        with ExitStack() as stack:
            for stream in self.streams:
                stack.enter_context(stream.at_rest())
            yield


def _allow_pinning(
    fragments: Sequence[Fragment], pool: Pool, share_of: Communicator | None = None
) -> None:
    """Lets an accelerator pin the fragments' buffers, or only this rank's share in a group.

    Pinning makes pages resident, so a rank must not pin those that it never touches.
    """
    parts = [part for fragment in fragments for part in fragment.parts]
    used = [part.flat for part in parts]
    if share_of is not None:
        used = [flat[share] for flat in used for share in share_of.held(flat.size)]
    pinnable = Pinnable(pool.blocks_with(used))
    for part in parts:
        part.pinnable = pinnable


def _names(plan: int | Plan, arenas: Sequence[Arena]) -> list[list[str]]:
    """The names in every fragment; all parameters may be frozen."""
    return checked_plan(arenas, plan) if arenas else [[] for _ in range(fragments_of(plan))]
