"""``Prober``: measures what each way to synchronize would take, with small averages."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, NamedTuple, Protocol

import numpy as np

from localsgd.arrays import Arena
from localsgd.comm import tcp_advice
from localsgd.comm.codecs import Compression
from localsgd.comm.communicator import Array, Communicator, Update
from localsgd.comm.machine.cores import thread_count
from localsgd.comm.support.log import log
from localsgd.core.companions import Companion, is_buffers
from localsgd.core.options.gradient_pieces import Shape, matrix_shape
from localsgd.outer.ramped import Ramped
from localsgd.tuning.forecast import Costs, fewest_bits
from localsgd.tuning.setting import CODECS
from localsgd.tuning.trial_rounds import trial_round

_LABEL = "a measurement of the link"
_FEWEST_VALUES = 64
_MOST_VALUES = 1 << 24
# From this many values on, the time of a compressed round is estimated at first.
LARGE_MODEL = 1 << 20
# A probe grows until it takes this long, and several times as long as the smallest.
_ENOUGH_S, _ENOUGH_LATENCIES = 0.02, 4
# A pause of a busy machine counts as often as the model is larger than the probe. So a probe of
# less than this share must take this long.
_SMALL_SHARE, _ENOUGH_IF_SMALL_S = 1 / 8, 0.1
# A probe grows by the least of these factors that is enough, even if it was timed so much too long.
_GROWTHS = (4, 8, 16)
_NOISE = 1.25
# If the smallest takes this long, noise matters little, and repeating probes costs much.
_SLOW_S = 0.25
# A link that needs this long for an exact value limits a compressed round more than any codec.
_SLOW_VALUE_S = 1e-6
# For a value on one core; processors differ by a factor of 2 (``benchmarks/round_floor.py``).
_DIRECT_S, _THROUGH_OWNERS_S = 5e-9, 8e-9
# The same for gradients in 4 or 2 bits, at best.
_GRADIENT_S = 3e-9
# See ``Costs``. Simulated rounds need no reserve, and at best the whole backward pass overlaps.
_RESERVE = 0.3
_OVERLAP = 2 / 3

# Prepares to work on a number of values, and returns a function that does it and waits for it.
Task = Callable[[int], Callable[[], None]]


class Devices(Protocol):
    """The devices on which a model is."""

    def tasks(self) -> tuple[Task | None, Task | None]:
        """Copying to the host and back, and a mean over the devices' own link. Collective.

        Each is None on all ranks if it is not needed or not possible.
        """


class Size(NamedTuple):
    """A model's bytes, its values, and those of its largest array.

    Attributes:
        dtype: the name of its main dtype. Sizes often cross the slow link, so it is empty for
            float32 and bfloat16, which the bytes tell apart.
        exact: the values that stay exact in gradients of 4 or 2 bits, and as many as their scales
            take room for.
    """

    nbytes: int
    values: int
    largest: int
    dtype: str = ""
    exact: int = 0

    @classmethod
    def of(cls, arenas: Sequence[Arena]) -> Size:
        sizes = [it.stop - it.start for arena in arenas for it in arena.layout.parts.values()]
        nbytes = sum(arena.layout.count * arena.dtype.itemsize for arena in arenas)
        _, dtype = max(((it.layout.count, it.dtype.name) for it in arenas), default=(0, ""))
        exact = sum(_exact_values(tuple(it.layout.shapes), it.dtype.itemsize) for it in arenas)
        size = cls(max(1, nbytes), max(1, sum(sizes)), max([1, *sizes]), exact=exact)
        return size if _dtype_of(size).name == dtype else size._replace(dtype=dtype)


@lru_cache(maxsize=16)
def _exact_values(shapes: tuple[Shape, ...], itemsize: int) -> int:
    count = 0
    for shape in shapes:
        matrix = matrix_shape(shape)
        count += (2 * matrix[0] + matrix[1]) // itemsize if matrix else math.prod(shape)
    return count


def _dtype_of(size: Size) -> np.dtype[Any]:
    return np.dtype(size.dtype or ("bfloat16" if size.nbytes < 3 * size.values else "float32"))


def core_s(size: Size, *, is_direct: bool) -> float:
    """About how long one core works for a compressed round of the whole model."""
    return size.values * (_DIRECT_S if is_direct else _THROUGH_OWNERS_S)


def _compressed(costs: Costs, compressed_s: float, latency_s: float) -> Costs:
    # Compressed rounds carry the optimizer's state only as often as buffers.
    costs = replace(costs, state_s=0.0, buffers_s=costs.buffers_s + costs.state_s)
    return replace(costs, compressed_s=compressed_s, latency_s=latency_s)


class Prober:
    """Probes the routes between the workers.

    Attributes:
        along: what rounds average in addition to the parameters.
        devices: None if the model is on the host.
        advice: how to make the network faster, if this host's kernel limits it.
        is_divided: as in ``Room``.
    """

    along: Sequence[Companion] = ()
    devices: Devices | None = None
    advice: str | None = None
    is_divided = False

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm

    def exact(self, size: Size) -> Costs:
        """The costs of all that is sent exactly; that of a step is 0. Collective."""
        floats = math.ceil(size.nbytes / 4)
        latency_s, exact_s = self._probe("an exact mean", floats, self._average)
        copying, linked = (None, None) if self.devices is None else self.devices.tasks()
        own = [
            sum(getattr(it, "nbytes", 0) for it in self.along if is_buffers(it) == of_buffers)
            for of_buffers in (False, True)
        ]
        state_s, buffers_s = (
            latency_s + (exact_s - latency_s) * nbytes / size.nbytes if nbytes else 0.0
            for nbytes in (max(self._comm.collect_ranks(own, label=_LABEL)) if self.along else own)
        )
        direct_s = linked and self._probe("a mean between devices", floats, linked)[1]
        copy_s = copying and self._probe("copies to the host and back", floats, copying)[1]
        return Costs(
            step_s=0.0,
            exact_s=exact_s,
            latency_s=latency_s,
            direct_s=direct_s,
            copy_s=copy_s or 0.0,
            copy_share=1 / self._fewest_ranks if self.is_divided else 1.0,
            state_s=state_s,
            buffers_s=buffers_s,
            reserve=0.0 if self._comm.simulated else _RESERVE,
            overlap=_OVERLAP,
        )

    @property
    def _fewest_ranks(self) -> int:
        return min(map(len, self._comm.topology.hosts))

    def completed(self, costs: Costs, size: Size) -> Costs:
        """Adds the costs of compression to those from ``exact``, if they lack them. Collective.

        For all but tiny models they are estimates, since a probe would delay the first step.
        """
        if costs.compressed_s is not None or len(self._comm.topology.hosts) == 1:
            return costs
        if size.values < LARGE_MODEL:
            return self.with_compression(costs, size)
        threads = min(self._comm.collect_ranks(thread_count(), label=_LABEL))
        return self.with_estimate(costs, size, threads)

    def with_compression(self, costs: Costs, size: Size) -> Costs:
        """Adds the time of a compressed round to the costs from ``exact``. Collective."""
        if len(self._comm.topology.hosts) == 1:
            return costs
        self._find_advice(costs, size)
        is_slow = costs.exact_s > _SLOW_VALUE_S * size.values
        values = min(size.values, _FEWEST_VALUES) if is_slow else size.values
        dtype = _dtype_of(size)
        name = f"a compressed round of {dtype}"
        latency_s, compressed_s = self._probe(name, values, partial(self._round, dtype))
        return _compressed(costs, compressed_s, latency_s)

    def with_estimate(self, costs: Costs, size: Size, threads: int) -> Costs:
        """As ``with_compression``, but at once, by the usual speed of the codec.

        Args:
            threads: how many a rank has for it.
        """
        comm, hosts = self._comm, len(self._comm.topology.hosts)
        self._find_advice(costs, size)
        # The probe of two hosts has swapped its values without a handshake.
        latency_s = costs.latency_s * (2 if hosts == 2 else 1)
        one_core_s = core_s(size, is_direct=fewest_bits(hosts) == 1)
        codec_s = 0.0 if comm.simulated else one_core_s / (threads * self._fewest_ranks)
        # A device encodes its gradients itself.
        if not (comm.simulated or costs.copy_s):
            gradients_s = _GRADIENT_S * size.values / (threads * self._fewest_ranks)
            costs = replace(costs, codec_s=gradients_s)
        return _compressed(costs, latency_s + codec_s, latency_s)

    def _find_advice(self, costs: Costs, size: Size) -> None:
        comm, hosts = self._comm, len(self._comm.topology.hosts)
        if not comm.simulated:
            # A host sends all but its own share of the values twice.
            rate = 16 * size.nbytes * (1 - 1 / hosts) / max(1e-9, costs.exact_s)
            peers = (hosts - 1) * len(comm.topology.neighbours(comm.rank))
            # Two hosts swap their values in one trip; more need two.
            ping_s = costs.latency_s * (2 if hosts == 2 else 1)
            self.advice = tcp_advice(ping_s, rate, peers=peers)

    def _average(self, count: int) -> Callable[[], None]:
        # Without an update, few values go from all hosts to all, and a model's to their owners.
        update = (lambda part, mean: None) if len(self._comm.topology.hosts) > 2 else None
        values = self._values(count, np.dtype(np.float32))
        return partial(self._comm.allreduce, values, "mean", update=update, label=_LABEL)

    def _round(self, dtype: np.dtype[Any], count: int) -> Callable[[], None]:
        values, (codec, update) = self._values(count, dtype), self._round_options(dtype, count)
        mean = partial(self._comm.allreduce, values, "mean", label=_LABEL)
        # The search for NaN is a pass over the values, and no part of the latency.
        return partial(mean, codec=codec, update=update, finite=count > _FEWEST_VALUES)

    def _round_options(self, dtype: np.dtype[Any], count: int) -> tuple[Compression, Update | None]:
        """Those of the rule's strongest compression, which has 1 bit only in direct rounds."""
        bits, outer = fewest_bits(len(self._comm.topology.hosts)), Ramped(0.5, 1)
        return trial_round(
            self._comm,
            count,
            dtype,
            CODECS[bits],
            outer,
            is_direct=bits == 1,
            is_divided=self.is_divided,
        )

    def _values(self, count: int, dtype: np.dtype[Any]) -> Array:
        values = self._comm.allocate(count, dtype)
        values[:] = np.resize(np.linspace(-1, 1, 4099).astype(dtype), count)
        return values

    def _probe(self, name: str, count: int, task: Task) -> tuple[float, float]:
        """The seconds of a task for very few values, and for ``count``. Collective.

        It grows only until the link shows its rate, so it is short on slow links, too.
        """
        size = smallest = min(count, _FEWEST_VALUES)
        first_s = seconds = self._time_of(task(size), runs=2)
        is_slow = first_s > _SLOW_S
        if not is_slow:
            first_s = seconds = min(first_s, self._time_of(task(size), runs=2))
        least_s = 2 * first_s if is_slow else max(_ENOUGH_S, _ENOUGH_LATENCIES * first_s)

        def is_last(size: int, seconds: float) -> bool:
            enough_s = max(least_s, _ENOUGH_IF_SMALL_S if size < _SMALL_SHARE * count else 0.0)
            return size >= min(count, _MOST_VALUES) or seconds >= enough_s

        while not is_last(size, seconds):
            # Each size costs several latencies, so one that would be too small is left out.
            for growth in _GROWTHS:
                expected_s = first_s + growth * (seconds - first_s)
                if is_slow or is_last(growth * size, expected_s / _NOISE):
                    break
            size = min(count, _MOST_VALUES, growth * size)
            work = task(size)
            seconds = self._time_of(work, runs=1)
            if not is_slow and is_last(size, seconds):
                runs = 1 if seconds > _ENOUGH_IF_SMALL_S else 2
                seconds = self._time_of(work, runs=runs, is_warm=True)
        per_value_s = max(0.0, seconds - first_s) / max(1, size - smallest)
        latency_s = max(0.0, min(first_s, seconds) - per_value_s * smallest)
        whole_s = seconds + per_value_s * (count - size)
        if self._comm.rank == self._comm.part == 0:
            log.debug(
                f"probe of {name}: {smallest:,} values take {first_s:.3g} s and {size:,} take "
                f"{seconds:.3g} s, so {count:,} should take {whole_s:.3g} s"
            )
        return latency_s, whole_s

    def _time_of(self, work: Callable[[], None], *, runs: int, is_warm: bool = False) -> float:
        """The seconds on the slowest rank, as the shortest of some runs.

        Unless the work ``is_warm``, the first of several does not count: it may load code, or pass
        in the burst that a limited link allows after a pause.
        """
        comm, found = self._comm, []
        for _ in range(runs):
            begin_s = comm.computed()
            work()
            found.append(float(f"{comm.now() - begin_s:.3g}"))
        times = comm.collect_ranks(found if is_warm else found[1:] or found, label=_LABEL)
        return float(np.max(times, axis=0).min())
