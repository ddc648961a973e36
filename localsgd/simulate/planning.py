"""``plan``: compares methods by utilization, time and traffic, and recommends one.

It predicts the choice of ``AutoSGD`` by the rule of ``localsgd.tuning``. Of the methods with fixed
settings it recommends the first, in the order of ``candidates.py``, whose compute utilization
reaches the target, or else the one with the highest utilization. If workers can be slow or fail, it
uses goodput instead.

There are two models of the time of a round. With ``"wall-clock"``, communication follows the step,
as in Scaling Laws for DiLoCo (arXiv 2503.09799) and in this library; only what ``delay`` does not
hide counts. ``"per-layer"`` is the model of Streaming DiLoCo (arXiv 2501.18512): layers are sent
while others are still being computed, and sending all of them takes as long as the all-reduce.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple, get_args

import numpy as np
from numpy.typing import DTypeLike

from localsgd.checks import checked_count, checked_number, make_fields_plain
from localsgd.comm.dtypes import FLOATS
from localsgd.simulate.candidates import Candidate, automatic, catalogue
from localsgd.simulate.cluster import Cluster, Round
from localsgd.simulate.models import Floats, compute_utilization
from localsgd.simulate.troubles import Troubles
from localsgd.tuning.forecast import Costs, Trainee, choose, fewest_bits
from localsgd.tuning.probes import Size, core_s
from localsgd.tuning.resources import host_bytes
from localsgd.tuning.setting import CODECS

type Model = Literal["wall-clock", "per-layer"]

# With fewer rounds, workers train apart for so long that their average is poor.
_LEAST_ROUNDS = 10
_MOST_LAYERS = 10_000
# Of parameters, steps and seconds; products of much larger numbers overflow.
_MOST = 10**15


@dataclass(frozen=True)
class Workload:
    """A training and the cluster for it.

    Attributes:
        cluster: the workers.
        parameters: the number of parameters.
        step_time_s: the time of one local step without communication, in seconds.
        steps: the number of steps in the training.
        dtype: the dtype of the parameters.
        layers: the number of layers, at most 10,000; only for the per-layer model.

    Raises:
        TypeError, ValueError: for a number out of range, or a dtype that is not a float.
    """

    cluster: Cluster
    parameters: int
    step_time_s: float
    steps: int
    dtype: DTypeLike = "float32"
    layers: int = 24

    def __post_init__(self) -> None:
        make_fields_plain(self)
        checked_count("parameters", self.parameters, at_least=1, at_most=_MOST)
        checked_number("step_time_s", self.step_time_s, above=0, at_most=_MOST)
        checked_count("steps", self.steps, at_least=1, at_most=_MOST)
        checked_count("layers", self.layers, at_least=1, at_most=_MOST_LAYERS)
        try:
            is_known = np.dtype(self.dtype) in FLOATS
        except TypeError:
            is_known = False
        if not is_known:
            names = ", ".join(str(known) for known in FLOATS)
            raise ValueError(f"dtype must be one of {names}, got {self.dtype!r}")


@dataclass(frozen=True)
class Row:
    """The prediction for one method.

    Attributes:
        candidate: the method and its settings.
        utilization: the share of time spent computing, in (0, 1].
        goodput: the same if workers can be slow or fail; see ``Troubles``.
        wall_clock_s: the duration of the training in seconds.
        host_bytes: the total number of bytes that a worker moves within its host.
        between_bytes: the total number of bytes that a worker sends to other hosts.
    """

    candidate: Candidate
    utilization: float
    wall_clock_s: float
    host_bytes: int
    between_bytes: int
    goodput: float | None = None

    @property
    def kept(self) -> float:
        """The goodput if there is one, otherwise the utilization."""
        return self.utilization if self.goodput is None else self.goodput


class Needs(NamedTuple):
    """The memory of rounds on a host, and the seconds of a round on the link and on one core."""

    host_bytes: int
    link_s: float
    core_s: float


@dataclass(frozen=True)
class Plan:
    """The predictions for all methods, and a recommendation.

    Attributes:
        job: the training.
        model: the model that was used.
        rows: the methods in order of preference.
        recommended: the best of these rows.
        reason: the reason for the recommendation, in a sentence.
        troubles: slow and failing workers, if there are any.
        automatic: what ``AutoSGD`` would choose if it may take local steps; None with troubles,
            which its rule ignores, and if the training would have fewer than ten rounds.
        needs: what the rounds of that choice take; None if it has none.
        synchronous: what it would choose by default, if that differs; None with troubles.
    """

    job: Workload
    model: Model
    rows: tuple[Row, ...]
    recommended: Row
    reason: str
    troubles: Troubles | None = None
    automatic: Row | None = None
    needs: Needs | None = None
    synchronous: Row | None = None


def plan(
    job: Workload,
    *,
    model: Model = "wall-clock",
    target: float = 0.9,
    troubles: Troubles | None = None,
) -> Plan:
    """Compares all methods that have at least ten rounds in the training, and recommends one.

        wall-clock = steps · step time / utilization, or goodput with troubles

    The model "wall-clock" (arXiv 2503.09799) sends after the step, except for what ``delay`` hides.
    "per-layer" (arXiv 2501.18512) sends layers while others are computed. Both leave out the time
    to compress, differences between hosts, and lost hosts.

    Args:
        job: the training and its cluster.
        model: "wall-clock" or "per-layer".
        target: the compute utilization, or goodput, that is good enough, in [0, 1].
        troubles: slow and failing workers; with them, asynchronous training is compared, too.

    Raises:
        TypeError, ValueError: for an unknown model, or a target out of range.
    """
    if model not in get_args(Model.__value__):
        raise ValueError(
            f"model must be one of {', '.join(get_args(Model.__value__))}, got {model!r}"
        )
    checked_number("target", target, at_most=1)
    rows = tuple(
        _row(candidate, job, model, troubles)
        for candidate in _catalogue(job, decoupled=troubles is not None)
    )
    recommended, reason = recommend(rows, target)
    chosen, needs = _automatic(job, target)
    is_left_out = troubles is not None or not _has_enough_rounds(chosen, job)
    row = None if is_left_out else _row(chosen, job, model, None)
    default, _ = _automatic(job, target, synchronous=True)
    has_default = troubles is None and default != chosen
    return Plan(
        job,
        model,
        rows,
        recommended,
        reason,
        troubles,
        automatic=row,
        needs=None if is_left_out else needs,
        synchronous=_row(default, job, model, None) if has_default else None,
    )


def _automatic(
    job: Workload, target: float, *, synchronous: bool = False
) -> tuple[Candidate, Needs | None]:
    cluster, waiting = job.cluster, min(max(1 - target, 0.001), 0.999)
    exact_s = cluster.round_of(job.parameters, job.dtype).seconds
    compressed_s, latency_s = (
        cluster.round_of(count, job.dtype, CODECS[fewest_bits(cluster.hosts)], updates=True).seconds
        for count in (job.parameters, 1)
    )
    costs = Costs(job.step_time_s, exact_s, compressed_s if cluster.hosts > 1 else None, latency_s)
    has_levels = 1 < cluster.hosts < cluster.size
    trainee = Trainee(value_bytes=np.dtype(job.dtype).itemsize, has_levels=has_levels)
    trainee = replace(trainee, synchronous=synchronous).among(cluster.size, cluster.hosts)
    setting = choose(costs, trainee, waiting, may_block=False)
    size = Size(int(trainee.value_bytes) * job.parameters, job.parameters, 1)
    copies = cluster.hosts / 2 if setting.direct else 1
    needs = Needs(
        host_bytes(setting, size, cluster.hosts, cluster.workers),
        costs.round_s(setting.bits, trainee.value_bytes, copies=copies),
        core_s(size, is_direct=setting.direct),
    )
    chosen = automatic(setting, has_levels=has_levels, waiting=waiting)
    return chosen, needs if setting.period else None


def recommend(rows: Sequence[Row], target: float) -> tuple[Row, str]:
    """The first row that reaches the target, or else the one with the highest value; and why.

    Args:
        rows: at least one, in order of preference.
        target: a compute utilization, or a goodput if the rows have one.
    """
    what = "compute utilization" if rows[0].goodput is None else "goodput"

    def kept(row: Row) -> str:
        text = f"{row.kept:.2f}"
        # Not rounded up to a target that it does not reach.
        is_right = (float(text) >= target) == (row.kept >= target)
        return text if is_right else f"{math.floor(1e4 * row.kept) / 1e4:g}"

    for index, row in enumerate(rows):
        if row.kept >= target:
            if row.candidate.exact:
                has = f"its {what} of {kept(row)} reaches {target:g}"
                return row, f"{row.candidate}: {has}, and it is exact."
            before = rows[index - 1]
            return row, (
                f"{row.candidate} is the first method whose {what} reaches {target:g}: it has "
                f"{kept(row)}, and the one before it, {before.candidate}, {kept(before)}."
            )
    most = max(rows, key=lambda row: row.kept)
    return most, (
        f"{most.candidate}: no method's {what} reaches {target:g}, and it has the "
        f"most, {kept(most)}."
    )


def sweep(job: Workload, bandwidth_bit_s: Floats, *, model: Model) -> dict[Candidate, Floats]:
    """The utilization of every method for several bandwidths of the outermost level in use.

    Args:
        job: the training; the bandwidth of its outermost level is ignored.
        bandwidth_bit_s: shape ``(n,)``, bit/s.
        model: "wall-clock" or "per-layer".

    Returns:
        An array of shape ``(n,)`` for every method.
    """
    clusters = _with_bandwidths(job.cluster, bandwidth_bit_s)
    return {
        candidate: _utilization(candidate, job, clusters, model) for candidate in _catalogue(job)
    }


def sweep_automatic(
    job: Workload, bandwidth_bit_s: Floats, *, model: Model, target: float
) -> Floats:
    """As ``sweep``, for ``AutoSGD``'s choice at each bandwidth; NaN if it has too few rounds."""
    found = np.full(len(bandwidth_bit_s), np.nan)
    for index, cluster in enumerate(_with_bandwidths(job.cluster, bandwidth_bit_s)):
        chosen, _ = _automatic(replace(job, cluster=cluster), target)
        if _has_enough_rounds(chosen, job):
            found[index] = _utilization(chosen, job, [cluster], model)[0]
    return found


def _with_bandwidths(cluster: Cluster, bandwidth_bit_s: Floats) -> list[Cluster]:
    name = "between" if cluster.hosts > 1 else "host"
    link = getattr(cluster, name)
    if link is None:
        return [cluster] * len(bandwidth_bit_s)
    links = [replace(link, bandwidth_bit_s=float(one)) for one in bandwidth_bit_s]
    return [replace(cluster, **{name: one}) for one in links]


def _catalogue(job: Workload, *, decoupled: bool = False) -> Sequence[Candidate]:
    cluster = job.cluster
    known = catalogue(job.steps, cluster.hosts, cluster.workers, decoupled=decoupled)
    return [one for one in known if _has_enough_rounds(one, job)]


def _has_enough_rounds(candidate: Candidate, job: Workload) -> bool:
    return candidate.exact or candidate.rounds(job.steps) >= _LEAST_ROUNDS


def _row(candidate: Candidate, job: Workload, model: Model, troubles: Troubles | None) -> Row:
    cluster, step_s = job.cluster, job.step_time_s
    if candidate.waits:
        part = _round_of(candidate, job, cluster)
        within = cluster.host_round(job.parameters, job.dtype)
        utilization = float(_utilization(candidate, job, [cluster], model)[0])
        parts = candidate.rounds(job.steps) * candidate.fragments
        host_bytes = parts * part.host_bytes
        host_bytes += candidate.host_rounds(job.steps) * within.host_bytes
        between_bytes = parts * part.between_bytes
    else:
        # Workers read merges, and owners read others' copies.
        nbytes = 2 * job.parameters * np.dtype(job.dtype).itemsize
        read_s = 0.0 if cluster.host is None else 8 * nbytes / cluster.host.bandwidth_bit_s
        utilization = step_s / (step_s + read_s / candidate.period)
        host_bytes, between_bytes = candidate.rounds(job.steps) * nbytes, 0
    kept, goodput = utilization, None
    if troubles is not None:
        lost_s = step_s / utilization - step_s
        kept = goodput = troubles.goodput(
            step_s, lost_s, candidate.period, cluster.size, waits=candidate.waits
        )
    wall_clock_s = job.steps * step_s / kept if kept else math.inf
    return Row(candidate, utilization, wall_clock_s, host_bytes, between_bytes, goodput)


def _round_of(candidate: Candidate, job: Workload, cluster: Cluster) -> Round:
    """The cost of a round of one fragment."""
    count = -(-job.parameters // candidate.fragments)
    return cluster.round_of(
        count, job.dtype, candidate.codec, updates=candidate.outer, direct=candidate.direct
    )


def _utilization(
    candidate: Candidate, job: Workload, clusters: Sequence[Cluster], model: Model
) -> Floats:
    """The compute utilization on several clusters, shape ``(len(clusters),)``.

    In the per-layer model, the times lost in rounds within hosts and in rounds of all workers are
    added.
    """
    round_s = np.array([_round_of(candidate, job, one).seconds for one in clusters])
    host_round_s = np.array([one.host_round(job.parameters, job.dtype).seconds for one in clusters])
    if model == "wall-clock":
        hidden_s = candidate.delay * job.step_time_s
        lost_s = np.maximum(round_s - hidden_s, 0.0) * candidate.fragments / candidate.period
        if candidate.host_period:
            lost_s += host_round_s * (1 / candidate.host_period - 1 / candidate.period)
        return np.asarray(job.step_time_s / (job.step_time_s + lost_s))

    def of(seconds: Floats, period: int, fragments: int, delay: int) -> Floats:
        # One bit per parameter, on a link with the bandwidth that gives this time.
        with np.errstate(divide="ignore"):
            bandwidth = job.parameters / (seconds * fragments)
        return np.asarray(
            compute_utilization(
                "streaming",
                layers=job.layers,
                parameters=job.parameters,
                step_time_s=job.step_time_s,
                bandwidth_bit_s=bandwidth,
                period=period,
                fragments=fragments,
                delay=delay,
                bits=1,
            )
        )

    found = of(round_s, candidate.period, candidate.fragments, candidate.delay)
    if candidate.host_period:
        found = 1 / (1 / found + 1 / of(host_round_s, candidate.host_period, 1, 0) - 1)
    return found
