"""``SparseAverager``: workers send only their largest changes (SparseLoCo).

Each number is averaged over the workers that have sent it.

Source: SparseLoCo (arXiv 2508.15706); the mean over senders is from DeMo (arXiv 2411.19870).
``codec`` defines how values are encoded: in the paper with 2 bits, in its first release with a
table of 256.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from localsgd.arrays import Arena, FlatArrays
from localsgd.averagers.merging import (
    Messages,
    MovesAverager,
    checked_codec,
    require_carried,
    room_of,
)
from localsgd.checks import agreed_among, checked_number
from localsgd.comm import Codec
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.guard import RAISING, Guard
from localsgd.core.options.merges import Merged
from localsgd.core.schedules import Schedule
from localsgd.outer import OuterOptimizer, blocks
from localsgd.store import Keep


class SparseAverager(MovesAverager):
    """Every worker sends its largest changes and keeps the rest, e, for later rounds:

        e = decay · e + anchor - params        q = C(e)        e = e - q
        params = anchor = anchor - lr · (Σ w q / Σ w over the workers whose q is not 0)

    This is done for each number; numbers that no worker sends do not change. In the paper, the
    unsent changes replace an outer momentum; an outer optimizer gets the mean over senders as its
    delta. A worker keeps two arrays of the model's size, and sends its message to every other.

    Attributes:
        codec, lr, decay: as given.
    """

    def __init__(
        self,
        schedule: Schedule,
        codec: Codec,
        comm: CommLike | None = None,
        *,
        lr: float = 1.0,
        decay: float = 0.95,
        outer: OuterOptimizer | None = None,
        guard: Guard | None = RAISING,
    ) -> None:
        """Collective, with errors as in ``ModelAverager``; everything must be equal on all ranks.

        Args:
            schedule: when rounds are due; every 30 steps in the paper.
            codec: of ``localsgd.codecs``; in the paper 1 to 3 % of the values in 2 bits, which is
                ``TopK(64, 4096, values=TwoBit())``.
            comm: as in ``ModelAverager``.
            lr: the outer learning rate, at least 0; must be 1 if ``outer`` has its own.
            decay: the factor for unsent changes, in [0, 1].
            outer: the outer optimizer; None subtracts ``lr`` times the mean.
            guard: as in ``ModelAverager``; it checks before a round.
        """
        comm = self._workers_of(comm)

        def prepare() -> tuple[float, float]:
            checked_codec(codec)
            checked_number("decay", decay, at_most=1)
            if checked_number("lr", lr) != 1 and outer is not None:
                raise ValueError(f"lr must be 1 with an outer optimizer, which has one, got {lr}")
            return float(lr), float(decay)

        self.lr, self.decay = agreed_among(
            comm, "codecs and rates", prepare, lambda made: [codec.name, *map(repr, made)]
        )
        self.codec = codec
        super().__init__(schedule, comm, "sparse", outer=outer, guard=guard)
        self.rule.state.declare_numbers(self, "lr", "decay")

    def check_parameters(self, arenas: Sequence[Arena]) -> None:
        require_carried(self.comm, self.codec, arenas)

    def keeps(self) -> dict[str, Keep]:
        return {"unsent": Keep(copied=False)}

    def merge(
        self,
        index: int,
        arena: FlatArrays,
        kept: Mapping[str, Array],
        group: Communicator,
        weight: float | None,
        label: str,
    ) -> Merged:
        anchor = kept["anchor"]
        wanted = np.multiply(kept["unsent"], anchor.dtype.type(self.decay))
        for part in blocks(wanted.size):
            wanted[part] += anchor[part] - arena.flat[part]
        label += f", lr {self.lr}"
        place = (group.rank, self.last_round, index)
        messages = Messages(self.codec, wanted, group, weight, label, place)

        def combine() -> Array:
            room = room_of(arena, anchor)
            # A worker that does not contribute keeps its unsent changes; its new ones do not count.
            if weight != 0:
                np.subtract(wanted, messages.own(room), out=kept["unsent"])
            return self._mean_of_senders(messages, room, out=wanted)

        return combine, {}

    def _mean_of_senders(self, messages: Messages, room: Array, *, out: Array) -> Array:
        """The mean of each number over the workers that have sent it, times ``lr``."""
        out[...] = 0
        equal = set(messages.weights) == {1.0}
        # Equal workers are counted in 2 bytes.
        of_senders = np.zeros(out.size, np.uint16 if equal else out.dtype)
        for share, sent in messages.decoded(room):
            for part in blocks(out.size):
                out[part] += out.dtype.type(share) * sent[part]
                of_senders[part] += of_senders.dtype.type(share) * (sent[part] != 0)
        for part in blocks(out.size):
            by = of_senders[part]
            np.divide(out[part], by, out=out[part], where=by != 0)
        out *= out.dtype.type(self.lr)
        return out
