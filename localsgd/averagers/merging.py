"""The base class of methods that combine the workers' changes in their own way, and messages."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import numpy as np

from localsgd.arrays import Arena, FlatArrays
from localsgd.checks import agreed_among
from localsgd.comm import Codec, NoWeight
from localsgd.comm.codecs import check, keyed_at
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.dtypes import work_dtype
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.averager import ModelAverager
from localsgd.core.guard import RAISING, Guard
from localsgd.core.options.anchored import AnchoredArrays, AnchoredMean
from localsgd.core.options.merges import Merged, Merges
from localsgd.core.rule import Rule, Setup
from localsgd.core.schedules import Schedule
from localsgd.outer import OuterOptimizer
from localsgd.store import Keep


class MovesAverager(ModelAverager):
    """Rounds of all workers from an anchor that each of them has:

        delta  = merged from anchor - params of all workers
        params = anchor = outer(anchor, delta)            without an outer optimizer: anchor - delta

    While workers train synchronously at the start, rounds use the mean, which becomes the anchor.
    A flush sets the parameters to their mean, too, but does not change the anchor.

    Subclasses define ``merge``, and ``keeps`` if they have arrays besides the anchor. Passed as
    ``merge=`` to another averager, a subclass also works in its rounds, for example in streaming.

    ``merge(index, arena, kept, group, weight, label)`` gets this worker's parameters (in streaming,
    a copy of one fragment), the arrays of ``keeps`` and the ``"anchor"``, the communicator of the
    round, this worker's weight (None if all are equal), and a label for error messages. It returns
    the delta, and a dict of new values for its own arrays. Any object with these functions can be
    passed as ``merge=``, also to a hierarchy.

    - It must return the same delta on every rank. To test that, pass
      ``guard=Guard(verify=every(1))``.
    - It must not modify ``arena`` or ``kept``, since a round that fails is repeated.
    - If it needs the changes of all workers, as for a median, it can use ``group.gather``. Ignore
      workers whose weight in ``weights_of_all(group, weight, label)`` is 0: they have not trained
      since the last round, or have NaN.
    - A flush does not call it.

    Attributes:
        key: the name of the method's arrays in a state.
        last_round: in ``merge``, the step after which these parameters had their last round.
    """

    def __init__(
        self,
        schedule: Schedule,
        comm: CommLike | None,
        key: str,
        *,
        outer: OuterOptimizer | None = None,
        guard: Guard | None = RAISING,
    ) -> None:
        """Collective, as ``ModelAverager``. Calls ``keeps``, so set what that reads before.

        Args:
            key: the name of the method's arrays in the averager's state.
            outer: the outer optimizer; None subtracts the delta from the anchor.
            guard: as in ``ModelAverager``; it checks before a round.

        Raises:
            ValueError: if ``keeps`` returns a name that the anchor or the outer optimizer uses, or
                an array with a place.
        """
        self.key = key
        self.last_round = 0
        super().__init__(schedule, comm, outer=outer, guard=guard, rule=partial(_merging, self))

    def check_parameters(self, arenas: Sequence[Arena]) -> None:
        """Raises on every rank if a round does not work with these parameters. Collective."""

    def check_outer(self, outer: OuterOptimizer) -> None:
        """Raises ValueError if the method does not work with this outer optimizer."""

    def keeps(self) -> dict[str, Keep]:
        """The method's own arrays, by name, without ``place``; the anchor need not be declared."""
        return {}

    @abstractmethod
    def merge(
        self,
        index: int,
        arena: FlatArrays,
        kept: Mapping[str, Array],
        group: Communicator,
        weight: float | None,
        label: str,
    ) -> Merged:
        """Merges the workers' changes of arena number ``index``. Collective.

        This worker's change is ``kept["anchor"] - arena.flat``, shape ``(n,)``. Modify neither of
        them, nor any other array of ``kept``: if the round fails, it is repeated.

        Args:
            kept: the anchor and the arrays of ``keeps`` for this arena.
            group: the workers that take part.
            weight: of this worker, as ``allreduce`` takes it; None if all weights are equal. Ignore
                the change of a worker with weight 0, which may have NaN: ``weights_of_all`` returns
                the weights of all workers.
            label: the name of the round in errors.

        Returns:
            The change for all workers, shape ``(n,)``, which must be equal on every rank and is
            subtracted from the anchor; and new values for some of the arrays of ``keeps``, by name.
            To save memory, the first can be a function that returns the change. It is called when
            all workers have merged everything, so it may overwrite ``arena`` and these arrays.

        Raises:
            NoWeight: on every rank, if all weights are 0; ``allreduce`` and ``weights_of_all``
                raise it.
        """


def _merging(averager: MovesAverager, setup: Setup) -> Rule:
    arrays = AnchoredArrays(setup, steps_in_mean=False)
    arrays.merges = Merges(averager.comm, averager, setup.outer, arrays.counts, is_owner=True)
    return AnchoredMean(setup, arrays)


def room_of(arena: FlatArrays, like: Array) -> Array:
    """Memory for a result of ``merge``: that of the parameters, which the result will replace."""
    return arena.flat if arena.flat.dtype == like.dtype else np.empty_like(like)


def weights_of_all(group: Communicator, weight: float | None, label: str = "") -> list[float]:
    """The weights of all workers in a round, in rank order; 1 each if all are None. Collective.

    Args:
        weight: this worker's weight, as ``MovesAverager.merge`` gets it.
        label: what the round is for; must be equal on all ranks.

    Raises:
        MismatchError: on every rank, if labels differ.
        ValueError: if only some have recorded samples.
        NoWeight: if all weights are 0.
    """
    found = group.collect(weight, label=label)
    if any((entry is None) != (weight is None) for entry in found):
        raise ValueError(f"samples must be recorded on all workers or on none, got weights {found}")
    weights = [1.0 if entry is None else float(entry) for entry in found]
    if not any(weights):
        raise NoWeight("a worker must have a weight above 0, got 0 on every rank")
    return weights


def checked_codec(codec: object) -> Codec:
    """Checks the codec of an averager that sends the lost values later."""
    if not isinstance(codec, Codec):
        raise TypeError(f"codec must be one of localsgd.codecs, got {codec!r}")
    if getattr(codec, "unbiased", False):
        raise ValueError(
            f"codec must not be unbiased, since its errors would grow, got {codec.name}"
        )
    return codec


def require_carried(comm: Communicator, codec: Codec | None, arenas: Sequence[Arena]) -> None:
    """Checks that a codec works with the dtype in which parameters are averaged. Collective."""

    def prepare() -> None:
        for arena in arenas:
            if codec is not None:
                check(codec, work_dtype(arena.dtype), arena.flat.size)

    agreed_among(comm, "codecs", prepare, lambda _: [])


class Messages:
    """Compressed messages of all workers with their changes, which every worker reads.

    Attributes:
        weights: of all workers, in the order of ranks.
    """

    def __init__(
        self,
        codec: Codec,
        wanted: Array,
        group: Communicator,
        weight: float | None,
        label: str,
        place: tuple[object, ...],
    ) -> None:
        """Collective.

        Args:
            wanted: the changes of this worker, shape ``(n,)``.
            weight: its weight; a worker of weight 0 sends zeros.
            label: must be the same on all ranks.
            place: the position of random numbers, different in every round and on every rank.

        Raises:
            MismatchError: on every rank, if labels differ.
            NoWeight: on every rank, if all weights are 0.
        """
        self._codec, self._rank = keyed_at(codec, *place), group.rank
        self.weights = weights_of_all(group, weight, label)
        message = np.empty(self._codec.encoded_bytes(wanted.size), np.uint8)
        gives = self.weights[group.rank] > 0
        self._codec.encode(wanted if gives else np.zeros_like(wanted), message)
        self._messages = group.gather(message)

    def own(self, room: Array) -> Array:
        """Decodes this worker's message into ``room``; zeros if it contributes nothing."""
        self._codec.decode(self._messages[self._rank], room)
        return room

    def decoded(self, room: Array) -> Iterator[tuple[float, Array]]:
        """Every worker's weight and decoded message, in the order of ranks, each in ``room``."""
        for weight, message in zip(self.weights, self._messages, strict=True):
            self._codec.decode(message, room)
            yield weight, room
