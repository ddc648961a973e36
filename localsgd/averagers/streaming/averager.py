"""Averagers whose rounds run in the background, of a whole model or of one fragment at a time.

A fragment's round starts after a step: its parameters are copied, and their mean and outer step are
computed during the next ``delay`` steps. Then the result is mixed into the parameters:

    parameters = mixing · parameters + (1 - mixing) · result

Sources: Douillard et al., Streaming DiLoCo (arXiv 2501.18512), Algorithm 2. ``keep_progress`` is
delayed averaging, as in Zhu et al., DaSGD (arXiv 2006.00441): the local steps during the round are
added to the result.
"""

from __future__ import annotations

from typing import Unpack

from localsgd.arrays import Arenas, Plan, fragments_of
from localsgd.averagers.streaming.rule import StreamingRule
from localsgd.checks import agreed_among, as_plain, checked_flag, checked_number
from localsgd.comm import Codec
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.averager import ModelAverager, OfRule
from localsgd.core.guard import RAISING, Guard
from localsgd.core.options.merges import Merge
from localsgd.core.rule import Setup
from localsgd.core.schedules import Streaming
from localsgd.core.wiring import Options
from localsgd.outer import OuterOptimizer


class StreamingAverager(ModelAverager):
    """Averages a model in fragments, each in the background for some steps.

    With one fragment, no delay and no mixing, the results have the same bits as with
    ``ModelAverager(every(period))``. Other arrays (``along``) are averaged whenever a round of the
    first fragment starts. A worker's weight is its samples since the last round of the fragment.

    Workers differ while rounds are running, and afterwards because of ``mixing``.
    ``average_parameters`` returns whether a round of a fragment has started or ended.

    Attributes:
        mixing: how much of its own value a worker keeps when a result arrives; you can change it.
    """

    rule: StreamingRule
    mixing = OfRule[float]()

    def __init__(
        self,
        period: int,
        fragments: int | Plan,
        comm: CommLike | None = None,
        *,
        outer: OuterOptimizer | None = None,
        compress: Codec | None = None,
        error_feedback: bool = True,
        delay: int = 0,
        mixing: float = 0.0,
        keep_progress: bool = False,
        synchronous_steps: int = 0,
        warmup_steps: int = 0,
        guard: Guard | None = RAISING,
        merge: Merge | None = None,
    ) -> None:
        """Collective, with errors as in ``ModelAverager``; everything must be equal on all ranks.

        Args:
            period: steps from one round of a fragment to its next.
            fragments: names of parameters for every fragment, as ``localsgd.arrays`` makes them; or
                the number of fragments, which then have similar sizes.
            comm, outer, compress, error_feedback, merge: as in ``ModelAverager``.
            delay: the number of steps during which a round runs, at most ``period``.
            mixing: how much of its own value a worker keeps when a result arrives, in [0, 1]: 0
                discards the steps of the delay, 1 ignores the results.
            keep_progress: whether the steps of the delay are added to the result; needs mixing 0.
            synchronous_steps, warmup_steps: as in ``every``; streaming begins after them.
            guard: as in ``ModelAverager``, but it cannot leave out workers or verify. NaN or
                infinity in a fragment is an error when its round starts if it is compressed,
                otherwise when the result arrives; the parameters do not change.
        """
        comm = self._workers_of(comm)
        fragments = as_plain(fragments)

        def prepare() -> Streaming:
            share = checked_number("mixing", mixing, at_most=1)
            if share and checked_flag("keep_progress", keep_progress):
                raise ValueError(f"keep_progress must have mixing 0, got {mixing}")
            count = fragments_of(fragments)
            return Streaming(period, count, delay, synchronous_steps, warmup_steps)

        def describe(schedule: Streaming) -> list[str]:
            plan = [] if isinstance(fragments, int) else [repr(list(names)) for names in fragments]
            return [repr(schedule), f"mixing={mixing}", f"keep_progress={keep_progress}", *plan]

        self.streaming = agreed_among(comm, "fragments", prepare, describe, by_part=True)

        def make_rule(setup: Setup) -> StreamingRule:
            keeps_progress = keep_progress and delay > 0
            rule = StreamingRule(setup, self.streaming, keeps_progress=keeps_progress)
            rule.arrays.divide(fragments, compress, error_feedback=error_feedback)
            rule.mixing = float(mixing)
            rule.state.declare_numbers(rule, "mixing")
            return rule

        super().__init__(
            self.streaming,
            comm,
            outer=outer,
            # Only to compare it: every fragment has its own compression.
            compress=compress,
            error_feedback=error_feedback,
            guard=guard,
            merge=merge,
            rule=make_rule,
        )

    def land(self, params: Arenas) -> None:
        """Waits for all running rounds, and applies their results now.

        Not collective, except between ``load_state_dict`` and the first step.
        """
        self.rule.apply_all_now(params)


class OverlappedAverager(StreamingAverager):
    """Delayed averaging: a round of all parameters runs during the next ``delay`` steps.

        parameters = parameters + (mean - parameters when the round began)

    So the local steps during the round are kept, and workers differ by these steps afterwards.

    Source: Zhu et al., DaSGD (arXiv 2006.00441).
    """

    def __init__(
        self,
        period: int,
        delay: int,
        comm: CommLike | None = None,
        *,
        synchronous_steps: int = 0,
        warmup_steps: int = 0,
        **options: Unpack[Options],
    ) -> None:
        """Collective; arguments, options and errors as in ``StreamingAverager``."""
        super().__init__(
            period,
            1,
            comm,
            delay=delay,
            keep_progress=True,
            synchronous_steps=synchronous_steps,
            warmup_steps=warmup_steps,
            **options,
        )
