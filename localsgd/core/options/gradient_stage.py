"""``GradientStage``: averages gradients during a synchronous warm-up.

Post-local SGD starts with synchronous training: until the end of the averager's warm-up, gradients
are averaged over all workers. After that they are averaged within each host or not at all, and the
averager averages parameters. The stage uses the averager's step and the schedule's
``warmup_steps``.

Gradients are averaged in place, in shared memory. Workers are weighted by the samples recorded for
the step (``record_samples``), or equally. A worker that skips the step has weight 0.

Gradients are not checked for NaN and infinity: these end up in the mean, the norm and the step, and
are not clipped. Call ``skip_step`` on workers with such gradients.

Sources: Lin et al., post-local SGD (arXiv 1808.07217); Pascanu et al. (arXiv 1211.5063) for
clipping by the global norm.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import isfinite, sqrt
from typing import Literal

import numpy as np

from localsgd.arrays import Arena, Subset
from localsgd.arrays.groups import groups_in, require_all_workers
from localsgd.checks import agreed_among, as_plain, checked_number, workers_of
from localsgd.comm import NON_MEMBER, Codec, NoWeight, Traffic
from localsgd.comm.codecs.levels import Levels
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.dtypes import all_finite
from localsgd.comm.groups.conversion import CommLike
from localsgd.comm.support.log import log
from localsgd.core.averager import ModelAverager
from localsgd.core.options.gradient_exchange import Exchange, codec_among

BLOCK = 32_768


class GradientStage:
    """Averages gradients over all workers during the warm-up, and later per host or not at all.

    Attributes:
        after: "host" or "none": which gradients are averaged after the warm-up.
        comm: the workers.
        own_norm: the norm of this worker's gradient in the last step, before clipping and
            averaging; NaN unless ``max_own_norm`` is set.
        norm: the norm of the averaged gradient before clipping, equal on all workers that averaged;
            NaN unless ``max_norm`` is set.
    """

    def __init__(
        self,
        after: Literal["host", "none"] = "none",
        comm: CommLike | None = None,
        *,
        max_own_norm: float | None = None,
        max_norm: float | None = None,
    ) -> None:
        """Collective: options must be equal on all ranks.

        Args:
            after: "host" keeps averaging gradients within each host after the warm-up, "none" does
                not.
            comm: the workers that take part, the same as the averager's; None means
                ``localsgd.world()``.
            max_own_norm: clips each worker's gradient to this norm before averaging. The norm is
                that of all trained parameters.
            max_norm: clips the averaged gradient to this norm.

        Raises:
            TypeError, ValueError: for an invalid option.
            MismatchError: on every rank, if options differ or another rank's are invalid.
        """
        self.comm = workers_of(comm)
        self._has_default_comm = comm is None
        max_own_norm, max_norm = as_plain((max_own_norm, max_norm))

        def prepare() -> list[str]:
            if after not in ("host", "none"):
                raise ValueError(f"after must be 'host' or 'none', got {after!r}")
            limits = {"max_own_norm": max_own_norm, "max_norm": max_norm}
            for name, limit in limits.items():
                if limit is not None:
                    checked_number(name, limit, above=0)
            return [f"after={after!r}", *(f"{name}={limit!r}" for name, limit in limits.items())]

        agreed_among(self.comm, "gradient stages", prepare, lambda lines: lines)
        self.after, self.own_norm, self.norm = after, np.nan, np.nan
        self._max_own_norm, self._max_norm = max_own_norm, max_norm
        self._host: Communicator | None = None
        if self.comm is not NON_MEMBER:
            self.regroup()

    def __repr__(self) -> str:
        limits = {"max_own_norm": self._max_own_norm, "max_norm": self._max_norm}
        given = [f"{name}={limit}" for name, limit in limits.items() if limit is not None]
        return f"{type(self).__name__}({', '.join([repr(self.after), *given])})"

    @property
    def clips(self) -> bool:
        """Whether it limits a norm."""
        return self._max_own_norm is not None or self._max_norm is not None

    def regroup(self) -> None:
        """Creates the group of this host again after the workers changed. Collective."""
        if self.after == "host":
            self._host = self.comm.split(self.comm.topology.host_of[self.comm.rank])

    def group_due(self, averager: ModelAverager) -> Communicator | None:
        """The workers whose gradients are averaged in the next step, if any."""
        if self.comm is NON_MEMBER:
            return None
        return self.comm if averager.rule.policy.averages_gradients else self._host

    def average(
        self,
        arenas: Sequence[Arena],
        averager: ModelAverager,
        *,
        skip: bool = False,
        trained: Sequence[Subset] | None = None,
    ) -> bool:
        """Averages the gradients in ``arena.grad`` if that is due, and clips them.

            grad = Σ weight · grad / Σ weight    over the workers of ``group_due``

        Collective if gradients are averaged.

        Args:
            arenas: all arenas of the model; their gradients change in place.
            averager: counts the steps.
            skip: whether to discard this worker's own gradient.
            trained: for each arena the parameters that count for norms and are clipped; None means
                all.

        Returns:
            Whether to take a step; False if all workers of the group skip it.

        Raises:
            ValueError: if the step lacks ``record_samples`` after one that had it.
            MismatchError: on every rank of the group, if steps differ, or only some record samples.
            RankFailure: if a worker has died.
        """
        if self._has_default_comm and averager.comm is not self.comm:
            require_all_workers(groups_in(arenas), self.comm, "GradientStage")
        group = self.group_due(averager)
        if trained is None:
            trained = [Subset(arena, arena.names) for arena in arenas]
        covered = [
            subset.arena.grad.flat[part]
            for subset in (trained if self.clips else ())
            for part in stretches_of(subset)
        ]
        samples = averager.counting.samples_of_step
        self.own_norm = self.norm = np.nan
        if group is not None and averager.rule.policy.leaves_out_gradients and not skip:
            skip = is_left_out(averager, all(all_finite(it.grad.flat) for it in arenas))
        if skip:
            averager.counting.take_back()
            if group is None:
                return False
        elif self._max_own_norm is not None:
            self.own_norm = self._clip(covered, self._max_own_norm)
        sample_check = averager.rule.counting.sample_check
        if sample_check.is_active and group is self.comm and not skip:
            sample_check.check("gradients", samples, group, averager.step + 1)
        if group is not None and not average_gradients(group, arenas, averager, samples, skip=skip):
            if group is self.comm:
                averager.counting.forget_samples()
            return False
        if self._max_norm is not None:
            self.norm = self._clip(covered, self._max_norm)
        if group is self.comm:
            averager.counting.forget_samples()
        return True

    def _clip(self, gradients: Sequence[Array], limit: float) -> float:
        """Scales a gradient with a larger norm down to the limit; returns the norm before.

        Parts of the gradient may be on several ranks.
        """
        own = sum(squares_of(flat) for flat in gradients)
        norm = sqrt(own if self.comm is NON_MEMBER else sum(self.comm.within(own)))
        if isfinite(norm) and norm > limit:
            for flat in gradients:
                _divide(flat, norm / limit)
        return norm


def average_gradients(
    group: Communicator,
    arenas: Sequence[Arena],
    averager: ModelAverager,
    samples: int | None,
    *,
    skip: bool,
) -> bool:
    """Sets ``arena.grad`` to the mean by samples; False if all weights are 0. Collective."""
    seen = group.weight_of(samples)
    weight = 1.0 if seen is None else float(seen)
    label = f"gradients of step {averager.step + 1}"
    if seen is not None:
        label += ", weighted by samples"
    codec = codec_among(group, averager.rule.policy.gradient_codec)
    try:
        with measured(averager, group, group.traffic), group.as_one():
            _average(group, arenas, codec, 0.0 if skip else weight, label)
            for arena in arenas:
                # In JAX, workers with the same gradient also need the same random keys.
                if hasattr(arena, "share_keys"):
                    arena.share_keys(group)
    except NoWeight:
        return False
    return True


def _average(
    group: Communicator,
    arenas: Sequence[Arena],
    codec: Codec | Levels | None,
    weight: float,
    label: str,
) -> None:
    if not isinstance(codec, Levels):
        for arena in arenas:
            group.allreduce(arena.grad.flat, "mean", weight=weight, codec=codec, label=label)
        return
    exchange = Exchange(group, codec)
    exchange.weigh(weight, label)
    for arena in arenas:
        exchange.start([arena.grad[name] for name in arena.names], arena.grad.flat)
    exchange.wait()


def stretches_of(subset: Subset) -> list[slice]:
    """The slices of an arena's buffer with these parameters, sorted and as few as possible."""
    stretches: list[slice] = []
    parts = [subset.arena.slice_of(name) for name in subset.names]
    for part in sorted(parts, key=lambda part: part.start):
        if stretches and stretches[-1].stop == part.start:
            part = slice(stretches.pop().start, part.stop)
        stretches.append(part)
    return stretches


def warmup_of(averager: ModelAverager) -> int:
    """The number of steps with averaged gradients; 0 if the schedule has no warm-up."""
    return int(getattr(averager.schedule, "warmup_steps", 0))


def is_left_out(averager: ModelAverager, is_finite: bool) -> bool:
    """Whether this worker's gradient must stay out of an average; warns if so."""
    if not is_finite:
        log.warning(
            f"the gradient of worker {averager.comm.rank} is left out of step {averager.step + 1}, "
            "since it has NaN or infinity"
        )
    return not is_finite


@contextmanager
def measured(averager: ModelAverager, group: Communicator, before: Traffic) -> Iterator[None]:
    """Counts the wait for an average of gradients, and its traffic since ``before``."""
    with averager.rule.policy.communicating():
        yield
    averager.rule.rounds.gradient_traffic += group.traffic - before


def squares_of(flat: Array) -> float:
    """The sum of squares in float64, computed block by block."""
    total = 0.0
    with np.errstate(all="ignore"):
        for start in range(0, flat.size, BLOCK):
            block = flat[start : start + BLOCK].astype(np.float64)
            np.square(block, out=block)
            total += float(np.add.reduce(block))
    return total


def divide(trained: Subset, divisor: float) -> None:
    """Divides the gradients of these parameters in place."""
    for part in stretches_of(trained):
        _divide(trained.arena.grad.flat[part], divisor)


def _divide(flat: Array, divisor: float) -> None:
    """Divides in place; float16 and bfloat16 are converted to float32 block by block."""
    if flat.dtype.itemsize > 2:
        flat /= divisor
        return
    for start in range(0, flat.size, BLOCK):
        block = flat[start : start + BLOCK]
        block[...] = block.astype(np.float32) / np.float32(divisor)
