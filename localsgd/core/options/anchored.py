"""``Anchored``: the rule for ``outer=``, ``compress=`` and ``merge=``.

All three keep the parameters that the workers last agreed on, the anchor, and work with the change
since then. They apply only to rounds of all workers, after the first steps.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from localsgd.arrays import Arena
from localsgd.comm import Codec
from localsgd.comm.communicator import Update
from localsgd.comm.reduction.formulas import sgd_step
from localsgd.core.kept_arrays import KeptArrays, Use
from localsgd.core.mean import Mean
from localsgd.core.options.compressed_rounds import CompressedRounds
from localsgd.core.options.merges import Merges
from localsgd.core.options.outer_steps import OuterSteps
from localsgd.core.rounds import Due
from localsgd.core.rule import Rule, Setup
from localsgd.store import Entries, Kept
from localsgd.store.kept import all_begun


class AnchoredArrays(KeptArrays):
    """The anchor, and the arrays of the outer optimizer, of the codec and of ``merge``.

    Attributes:
        optimizer: the outer optimizer, which ``outer`` or else ``merges`` applies.
    """

    def __init__(self, setup: Setup, *, steps_in_mean: bool = True) -> None:
        """``steps_in_mean`` is False if a subclass takes the outer steps."""
        super().__init__(setup.rounds)
        comm = self._comm
        self.optimizer = setup.outer
        self.compressed = CompressedRounds(
            setup.compress, comm, error_feedback=setup.error_feedback
        )
        self.codec_description = self.compressed.words
        stepping = setup.outer if steps_in_mean and setup.merge is None else None
        self.outer = OuterSteps(stepping, comm, self.counts)
        self.merges: Merges | None = None
        if setup.merge is not None:
            self.merges = Merges(comm, setup.merge, setup.outer, self.counts)

    def _by_name(self) -> dict[str, Kept]:
        kept = {"outer": self.outer.kept, "compression": self.compressed.kept, "own": self.own}
        if self.merges is not None:
            kept["merges"] = self.merges.kept
        return kept

    @property
    def are_plain(self) -> bool:
        return self.optimizer is None and self.merges is None and not self.compressed.wanted

    @property
    def are_inactive(self) -> bool:
        return self.optimizer is None and self.merges is None and not self.are_needed

    @property
    def are_divided(self) -> bool:
        return self.is_always_divided or self.outer.outer is not None or self.compressed.acts

    @property
    def begun(self) -> bool:
        if self.merges is not None and not self.merges.kept.begun:
            return False
        return all_begun(self.outer.kept, self.compressed.kept, self.own)

    def check_parameters(self, arenas: Sequence[Arena]) -> None:
        if self.merges is not None:
            self.merges.check_parameters(arenas)

    def require_fit(self, arenas: Sequence[Arena]) -> None:
        self.outer.kept.require_fit(arenas)
        self.compressed.kept.require_fit(arenas)

    def begin(self, arenas: Sequence[Arena]) -> None:
        self.outer.kept.begin(arenas)
        self.compressed.begin(arenas)
        self.own.begin(arenas)
        if self.merges is not None:
            self.merges.kept.begin(arenas)

    def entries(self, use: Use) -> dict[str, Entries]:
        if use == "joining":
            return self.outer.for_joining
        kept = {"outer": self.outer.kept, "compression": self.compressed.kept}
        return {name: each for name, each in kept.items() if each.is_needed}


class Anchored(Rule):
    """The weighted mean, with a codec, an outer step or a ``merge`` if the averager has them."""

    arrays: AnchoredArrays

    def __init__(self, setup: Setup, arrays: AnchoredArrays | None = None) -> None:
        super().__init__(setup, AnchoredArrays(setup) if arrays is None else arrays)
        merges = self.arrays.merges
        if merges is not None and not self.arrays.are_of_fragments:
            self.state.declare(merges.key, merges.kept)

    @property
    def mix(self) -> float:
        """The share of its own parameters that a worker keeps in a round, in [0, 1]."""
        return 0.0

    def combine(self, arenas: Sequence[Arena], due: Due, weight: float | None) -> float | None:
        arrays = self.arrays
        is_of_all = due.group is self.comm
        merges = arrays.merges if is_of_all and not arrays.are_of_fragments else None
        if merges is not None:
            merges.kept.require_same(arenas)
        if merges is not None and not due.takes_the_mean:
            return self._merge(merges, arenas, due, weight)
        if due.kind == "flush":
            weight = super().combine(arenas, due, weight)
        else:
            weight = self._average_with_updates(arenas, due, weight)
        if merges is not None and due.initial:
            merges.kept.set("anchor", arenas)
        return weight

    def _average_with_updates(
        self, arenas: Sequence[Arena], due: Due, weight: float | None
    ) -> float | None:
        arrays = self.arrays
        # The parts that write their arrays in this round.
        parts = (arrays.outer, arrays.compressed) if due.group is self.comm else ()
        writing = [part for part in parts if part.kept.is_needed]
        for part in writing:
            part.kept.open()
        updates, description = self.updates(arenas, due)
        is_exact = due.initial or arrays.compressed not in writing
        on_device = self.rounds.on_device
        weight = self.rounds.average(
            due.group,
            arenas,
            weight,
            due.label(description),
            needed=False,
            codecs=() if is_exact else arrays.compressed.codecs(arenas, on_device=on_device),
            updates=updates,
            mix=0.0 if due.initial else self.mix,
            ready=due.ready,
        )
        if arrays.outer in writing:
            arrays.outer.share_means(due.group)
        for part in writing:
            part.settle(arenas, initial=due.initial)
            part.kept.close()
            part.kept.turn()
        return weight

    def _merge(
        self, merges: Merges, arenas: Sequence[Arena], due: Due, weight: float | None
    ) -> float | None:
        label = due.label(self.begin_round(due))
        with due.group.as_one():
            weight = self.rounds.watch.look(due.group, arenas, weight, label)
            due.ready(weight)
            merges.run(arenas, due, weight, label, self.outer)
        return weight

    def begin_round(self, due: Due) -> str:
        """Prepares the outer optimizer for a step; returns text to compare between ranks."""
        return "" if self.outer is None else self.outer.begin_round()

    def updates(self, arenas: Sequence[Arena], due: Due) -> tuple[Sequence[Update | None], str]:
        """What a round does with the mean of each arena, and text to compare between ranks.

        An update is called as ``update(part, mean)``, where ``mean`` has the averaged elements
        ``arena.flat[part]``, and changes ``mean`` in place. Each element is passed once, on one
        rank, which sends the result to the others; so do not read the arena in it.
        """
        steps = self.arrays.outer
        if steps.outer is None or due.group is not self.comm:
            return (), ""
        steps.kept.require_same(arenas)
        if due.initial:
            return (), ""
        description = self.begin_round(due)
        is_exact = not self.arrays.compressed.acts
        return steps.updates(arenas, steps.outer, exact=is_exact), description

    def _needs_equal_start(self) -> bool:
        arrays = self.arrays
        # In EASGD, workers differ anyway.
        has_one_anchor = self.supports.verify or arrays.are_of_fragments
        # With a rate of 1 and no momentum, the result is the mean, whatever the anchor was.
        has_outer_step = self.outer is not None and self.outer.scalar_step() != (sgd_step, (0,))
        if not has_one_anchor or not (has_outer_step or arrays.merges is not None):
            return False
        # A loaded state or the first steps replace the anchor, and a codec compares by itself.
        is_replaced = self.step < self.counting.initial_steps
        is_replaced |= any(kept.is_loaded for kept in arrays)
        return not (is_replaced or arrays.compressed.acts or self.comm.joining)

    @property
    def moves_unchanged(self) -> bool:
        merges = self.arrays.merges
        of_merge = None if merges is None else getattr(merges.method, "codec", None)
        codecs = [codec for codec in (self.arrays.compressed.codec, of_merge) if codec is not None]
        return any(map(changes_zeros, codecs)) or super().moves_unchanged


class AnchoredMean(Anchored, Mean):
    """``Anchored``, with the plain arrays and the planned steps of ``Mean``."""

    plans_steps = True


def changes_zeros(codec: Codec) -> bool:
    """Whether it decodes a zero to another number, as one that only sends signs does."""
    values = np.tile(np.array([0, 0.1, 1], np.float32), 16)
    message = np.empty(codec.encoded_bytes(values.size), np.uint8)
    codec.encode(values, message)
    codec.decode(message, values)
    return bool(values[::3].any())
