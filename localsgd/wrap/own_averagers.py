"""Logs that a program with post-local SGD still holds its own rounds under ``wrap``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar

from localsgd.arrays import Arena
from localsgd.comm import Communicator
from localsgd.comm.support.patches import Feature, Function
from localsgd.core.averager import ModelAverager
from localsgd.core.listeners import WATCHERS, Kind, Listener
from localsgd.core.periodic import HierarchicalModelAverager, PeriodicModelAverager
from localsgd.wrap.messages import say_once
from localsgd.wrap.report import Report

_UTILS = "torch.distributed.algorithms.model_averaging.utils"

_AVERAGERS = Feature(
    "wrap: noticing torch's model averagers",
    lost="the log does not say if the program's own averager still runs",
)


class _OwnRounds(Listener):
    """Observes the averagers of torch, and those of localsgd with the same names."""

    # Not an attribute of the object, which is copied and pickled with its averager.
    report: ClassVar[Report] = Report()

    def notice(self) -> None:
        if self.report.trainings:
            say_once(
                "the program's own model averager still runs, in addition to AutoSGD. It sends the "
                "whole model in its rounds, which the bytes in the last line may leave out: remove "
                "the averager, PostLocalSGDOptimizer and post_localSGD_hook, or start the program "
                "without wrap"
            )

    def observe(self, averager: ModelAverager) -> None:
        if isinstance(averager, PeriodicModelAverager | HierarchicalModelAverager):
            averager.listeners.append(self)

    def before(self, arenas: Sequence[Arena], group: Communicator, kind: Kind, step: int) -> None:
        self.notice()


@_AVERAGERS.patch(_UTILS, "average_parameters_or_parameter_groups")
def _average(rounds: _OwnRounds, original: Function, /, *arguments: Any, **named: Any) -> Any:
    rounds.notice()
    return original(*arguments, **named)


def notice_own_averagers(report: Report) -> None:
    _OwnRounds.report = report
    rounds = _OwnRounds()
    _AVERAGERS.install(rounds)
    WATCHERS.append(rounds.observe)
