"""``AutoAverager``: checks the arguments of ``AutoSGD`` on all ranks, and makes its rule."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from localsgd.checks import agreed_among, checked_number
from localsgd.comm import NON_MEMBER
from localsgd.comm.communicator import Communicator
from localsgd.comm.support.log import log
from localsgd.core.averager import ModelAverager
from localsgd.core.companions import Companion
from localsgd.core.guard import RAISING, Guard
from localsgd.core.rule import Setup
from localsgd.tuning.forecast import Trainee
from localsgd.tuning.inner_optimizer import changes_in_words
from localsgd.tuning.reviews import Chooser, rehearsal
from localsgd.tuning.rule import Tuned
from localsgd.tuning.safeguards import ArenaSafeguards
from localsgd.tuning.schedule import AutoSchedule, checked_settings, stays_synchronous
from localsgd.tuning.setting import Setting
from localsgd.tuning.stopwatch import Stopwatch


class AutoAverager(ModelAverager):
    """The averager of ``AutoSGD``, which explains the arguments."""

    rule: Tuned

    def __init__(
        self,
        comm: Communicator,
        trainee: Trainee,
        *,
        waiting: float = 0.1,
        settings: Mapping[int, Mapping[str, Any]] | None = None,
        synchronous: bool | None = None,
        guard: Guard | None = RAISING,
        moments: Companion | None = None,
        watches_weights: bool = False,
    ) -> None:
        """Collective.

        Args:
            moments: shares the inner optimizer's, for ``moment_period``.
            watches_weights: whether the rule watches its arenas for writes, as in numpy and JAX.
        """
        may_grow = comm is not NON_MEMBER and (comm.growable or comm.joining)
        if comm is not NON_MEMBER and not may_grow:
            trainee = _most_careful(trainee, comm)

        def prepare() -> tuple[float, dict[int, Setting] | None, bool]:
            share = checked_number("waiting", waiting, above=0, below=1)
            given = checked_settings(settings)
            is_synchronous = stays_synchronous(synchronous, given)
            if given is None:
                is_ruled_out = trainee.synchronous or is_synchronous
                given = rehearsal(replace(trainee, synchronous=is_ruled_out), comm)
            if given and trainee.inner == "other":
                given = {step: it.plain if it.cautious else it for step, it in given.items()}
            return share, given, is_synchronous

        # The stages of a pipeline may have different dtypes.
        kinds = repr(replace(trainee, value_bytes=4))
        share, given, is_synchronous = agreed_among(
            comm, "settings", prepare, lambda it: [repr(it), kinds]
        )
        suggests_local_steps = is_synchronous and not trainee.synchronous
        trainee = replace(trainee, synchronous=trainee.synchronous or is_synchronous)
        chooses = given is None and comm is not NON_MEMBER and (comm.size > 1 or may_grow)
        stopwatch = Stopwatch(comm)
        chooser = Chooser(comm, stopwatch, trainee, share) if chooses else None
        if chooser is not None:
            chooser.suggests_local_steps = suggests_local_steps
        plan = AutoSchedule(given, chooser)
        plan.meets_anyway = may_grow
        plan.moments = moments
        plan.is_rehearsal = settings is None and given is not None
        plan.least_bits = trainee.least_bits
        plan.is_synchronous = trainee.synchronous

        def make_rule(setup: Setup) -> Tuned:
            rule = Tuned(setup, plan, trainee, stopwatch)
            if watches_weights:
                rule.safeguards = ArenaSafeguards(rule)
                rule.arguments = "optimizer"
            return rule

        super().__init__(plan, comm, guard=guard, rule=make_rule)
        if plan.is_rehearsal and comm is not NON_MEMBER and comm.rank == comm.part == 0:
            log.info(
                f"as on a slow link, workers use {plan.setting.in_words}. "
                f"{changes_in_words(plan.setting)}To repeat this run:\n  {self.rule.line}"
            )


def _most_careful(trainee: Trainee, comm: Communicator) -> Trainee:
    """The same limits on all ranks, whose optimizers may have different groups. Collective."""
    own = [trainee.momentum, trainee.has_fixed_momentum, trainee.has_mixed_groups, trainee.untested]
    momenta, fixed, mixed, untested = zip(
        *comm.collect_ranks(own, label="the optimizers"), strict=True
    )
    return replace(
        trainee,
        momentum=max(momenta),
        has_fixed_momentum=any(fixed),
        has_mixed_groups=any(mixed),
        untested=max(untested),
    )
