"""``MoreBits``: replaces 2-bit gradients if their bias would keep training from converging."""

from __future__ import annotations

import math
from dataclasses import replace

from localsgd.comm import same_part
from localsgd.comm.support.log import log
from localsgd.core.counting import Counting
from localsgd.core.options.gradient_persistence import PersistenceWatch
from localsgd.store import weakly
from localsgd.tuning.schedule import AutoSchedule
from localsgd.tuning.setting import Setting

# The cosine between the hosts' differences in two successive steps. Noise gives 0.
_PERSISTENT = 0.7
# Fewer values that differ could have that cosine by chance.
_LEAST_SQUARES = 32.0
# With more hosts, 8 bits send less than 4, which go from each host to all others.
_MOST_HOSTS_FOR_4_BITS = 4


class MoreBits:
    """Samples gradients in the steps that the schedule names, unless the user has chosen the bits.

    Attributes:
        is_needed: whether the hosts' gradients have differed persistently; equal on all ranks.
    """

    def __init__(self, counting: Counting, plan: AutoSchedule) -> None:
        """Collective."""
        self._counting = counting
        self._plan = plan
        self.is_needed = False
        self._watch: PersistenceWatch | None = None
        if plan.is_automatic:
            self._watch = PersistenceWatch(same_part(counting.comm), weakly(self._sampled_step))

    def review(self, step: int) -> Setting | None:
        """The setting that must replace the current one after this step, if any. Collective."""
        if self._watch is None or not self._plan.checks_bias(step):
            return None
        comm = self._counting.comm
        of_ranks = comm.collect_ranks(self._watch.products(step), label="the hosts' differences")
        product, before, now = (sum(each) / len(of_ranks) for each in zip(*of_ranks, strict=True))
        is_persistent = product > _PERSISTENT * math.sqrt(before * now)
        self.is_needed |= is_persistent and min(before, now) >= _LEAST_SQUARES
        if not self.is_needed:
            return None
        wanted = self.instead_of(Setting(bits=2))
        if comm.rank == comm.part == 0:
            log.info(
                "the hosts' gradients differ in the same way in each step, as with whole batches "
                f"of unlike data, so from step {step + 1} on workers use {wanted.in_words}"
            )
        return wanted

    def instead_of(self, setting: Setting) -> Setting:
        """The setting itself, or gradients in more bits if these are needed."""
        is_biased = setting.period is None and setting.bits == 2
        if not (self.is_needed and is_biased and self._plan.is_automatic):
            return setting
        hosts = len(self._counting.comm.topology.hosts)
        return replace(setting, bits=4 if hosts <= _MOST_HOSTS_FOR_4_BITS else 8)

    def _sampled_step(self) -> int | None:
        step = self._counting.step + 1
        return step if self._plan.checks_bias(step) or self._plan.checks_bias(step + 1) else None
