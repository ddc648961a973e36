"""Averagers that mix with neighbors instead of with all workers.

Sources: Lian et al., Can decentralized algorithms outperform centralized algorithms? D-PSGD (arXiv
1705.09056); Assran et al., Stochastic Gradient Push (arXiv 1811.10792), Algorithm 1; Kolehmainen et
al., NoLoCo (arXiv 2506.10911), with its code's numbers; Koloskova, Stich and Jaggi, CHOCO-SGD:
Decentralized stochastic optimization and gossip algorithms with compressed communication (arXiv
1902.00340), in the order of the authors' code.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, ClassVar

from localsgd.averagers import checked_codec
from localsgd.checks import agreed_among, checked_number
from localsgd.comm import NON_MEMBER
from localsgd.comm.codecs import Codec
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.averager import ModelAverager, OfRule
from localsgd.core.deciding import DecidingSchedule
from localsgd.core.schedules import Schedule
from localsgd.gossip.graphs import Graph, check_stochastic, random_pairs
from localsgd.gossip.rules import Choco, NoLoCo, PushSum, WithNeighbors


class Gossip(ModelAverager):
    """In a round, each worker mixes only with its neighbors, so workers differ afterwards.

    If a worker has NaN or infinity, it and its neighbors raise an error, and their parameters do
    not change. ``flush``, ``mean_of`` and synchronous steps at the start include all workers and
    are exact. Weights are those of the graph, not numbers of samples. Rounds of gossip average
    nothing but the parameters.

    Attributes:
        graph: the mixing weights.
        mixed: the number of gossip rounds so far.
    """

    graph = OfRule[Graph]()
    mixed = OfRule[int]()
    _rule_type: ClassVar[type[WithNeighbors]] = WithNeighbors
    # The further arguments of that rule.
    _arguments: Mapping[str, Any] = {}

    def __init__(self, schedule: Schedule, graph: Graph, comm: CommLike | None = None) -> None:
        """Collective: schedule and graph must be equal on all ranks.

        Args:
            schedule, comm: as in ``ModelAverager``.
            graph: of ``localsgd.gossip``.

        Raises:
            TypeError: for something that is not a graph, and for adaptive schedules.
            ValueError: if the graph has no weights for this number of workers, or its rows or
                columns do not sum to 1; for ``PushSumAverager``, only columns must.
            MismatchError: on every rank, if they differ.
        """
        comm = self._workers_of(comm)

        def prepare() -> Graph:
            if not isinstance(graph, Graph):
                raise TypeError(f"graph must be one of localsgd.gossip, got {graph!r}")
            if isinstance(schedule, DecidingSchedule):
                raise TypeError(f"gossip must have a schedule of fixed steps, got {schedule!r}")
            if comm is not NON_MEMBER:
                check_stochastic(graph.matrix(comm.size), rows=self._rule_type.is_doubly_stochastic)
            return graph

        agreed_among(comm, "graphs", prepare, lambda made: [repr(made)])
        super().__init__(
            schedule, comm, rule=partial(self._rule_type, graph=graph, **self._arguments)
        )


class GossipAverager(Gossip):
    """Sets every worker to the weighted mean of itself and its neighbors (D-PSGD).

        x_i = Σ_j w_ij x_j

    The mean of all workers does not change, except for rounding. If all weights of the graph are
    1/n, the result is the mean of all workers; on one host, it has the same bits.
    """


class PushSumAverager(Gossip):
    """Every worker has a numerator x and a weight w; its parameters are z = x / w.

        x_i = Σ_j p_ij x_j        w_i = Σ_j p_ij w_j        z_i = x_i / w_i

    Local steps change the parameters; their changes since the last round are added to x before the
    next one. The sums of x and of w do not change, except for rounding, so all z approach the mean.
    ``flush`` and ``mean_of`` divide the sum of x by that of w, which is the number of workers. If
    workers are lost, their numerators and weights are lost, too.

    Attributes:
        weight: this worker's w; 1 at first.
    """

    weight = OfRule[float]()
    _rule_type = PushSum


class NoLoCoAverager(Gossip):
    """Every worker has slow weights phi and a momentum m. In every round, random pairs compute

        m_i   = mu m_i + nu mean(theta_j - phi_j) + gamma (mean(phi_j) - phi_i)
        phi_i = phi_i + m_i        theta_i = phi_i

    with the means over the pair. ``flush`` sets theta of all workers to its mean, and changes
    neither phi nor m.

    Attributes:
        lr, momentum, pull: nu, mu and gamma.
    """

    lr = OfRule[float]()
    momentum = OfRule[float]()
    pull = OfRule[float]()
    _rule_type = NoLoCo

    def __init__(
        self,
        schedule: Schedule,
        comm: CommLike | None = None,
        *,
        lr: float = 0.7,
        momentum: float = 0.5,
        pull: float = 0.7,
        seed: int = 0,
    ) -> None:
        """Collective, with errors as in ``Gossip``; everything must be equal on all ranks.

        Args:
            schedule: when rounds are due; every 50 steps in the authors' code.
            comm: as in ``ModelAverager``.
            lr: the factor for the pair's mean change, at least 0.
            momentum: in [0, 1).
            pull: the factor for the distance to the pair's mean slow weights, at least 0.
            seed: for the choice of pairs.
        """
        comm = self._workers_of(comm)

        def prepare() -> tuple[float, float, float]:
            return (
                checked_number("lr", lr),
                checked_number("momentum", momentum, below=1.0),
                checked_number("pull", pull),
            )

        numbers = agreed_among(comm, "numbers of NoLoCo", prepare, lambda made: [repr(made)])
        self._arguments = dict(zip(("lr", "momentum", "pull"), numbers, strict=True))
        super().__init__(schedule, random_pairs(seed), comm)


class ChocoAverager(Gossip):
    """Every worker sends its neighbors compressed changes, from which they know a copy x̂ of it:

        x_i = x_i + gamma Σ_j w_ij (x̂_j - x̂_i)        q_i = C(x_i - x̂_i)        x̂_i = x̂_i + q_i

    Of the neighbors' copies, only the sum s_i = Σ_j w_ij x̂_j is stored. Values that a codec loses
    are included in the next change. ``flush`` gives all workers the mean, and does not change the
    copies.

    Attributes:
        codec, gamma: the compression, and the step size towards the neighbors' copies.
    """

    codec = OfRule[Codec]()
    gamma = OfRule[float]()
    _rule_type = Choco

    def __init__(
        self,
        schedule: Schedule,
        graph: Graph,
        codec: Codec,
        gamma: float,
        comm: CommLike | None = None,
    ) -> None:
        """Collective, with errors as in ``Gossip``; everything must be equal on all ranks.

        Args:
            schedule, comm: as in ``ModelAverager``.
            graph: the same in every round (``period`` 1), doubly stochastic.
            codec: of ``localsgd.codecs``.
            gamma: above 0 and at most 1; use a smaller one for stronger compression. The paper has
                0.04 for the top 1 % and 0.34 for 16 levels.
        """
        comm = self._workers_of(comm)

        def prepare() -> list[str]:
            checked_codec(codec)
            checked_number("gamma", gamma, above=0, at_most=1)
            if isinstance(graph, Graph) and graph.period != 1:
                raise ValueError(f"graph must be the same in every round, got {graph!r}")
            return [codec.name, repr(float(gamma))]

        agreed_among(comm, "codecs", prepare, lambda words: words)
        self._arguments = {"codec": codec, "gamma": float(gamma)}
        super().__init__(schedule, graph, comm)
