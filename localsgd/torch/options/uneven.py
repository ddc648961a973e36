"""``uneven()`` for torch optimizers, whose gradients are averaged in backward passes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from localsgd.comm import NON_MEMBER
from localsgd.core.options import uneven as core_uneven
from localsgd.torch.hook import waits_in_passes

if TYPE_CHECKING:
    from localsgd.torch.optimizer import PostLocalSGDOptimizer


@contextmanager
def uneven(training: PostLocalSGDOptimizer) -> Iterator[None]:
    """The block of ``PostLocalSGDOptimizer.uneven``."""
    _refuse_hook(training)
    stage = training.gradients
    announced_step = 0

    def announce_gradients() -> None:
        nonlocal announced_step
        if announced_step == training.steps + 1:
            raise ValueError(
                "inside uneven(), gradients must be averaged only once per step: use no_sync() "
                "for all backward passes of a step except the last"
            )
        announced_step = training.steps + 1
        ends = training._stages.attached.get("uneven")
        if isinstance(ends, core_uneven.UnevenEnds):
            ends.announce_step(by_gradient=True)

    with core_uneven.uneven(training):
        if stage is not None:
            stage.on_begin = announce_gradients
        try:
            yield
        finally:
            if stage is not None:
                stage.on_begin = None


def _refuse_hook(training: PostLocalSGDOptimizer) -> None:
    """Raises ValueError if DDP's hook would wait for workers without data. Collective."""
    core = training._core_for("uneven()")
    is_refused_anyway = "uneven" in training._stages.attached or training.survival is not None
    if core.comm is NON_MEMBER or is_refused_anyway:
        return
    waits = any(map(waits_in_passes, training._tracking.wrappers.find()))
    if core.rule.is_collective:
        waits = any(core.comm.collect_ranks(waits, label="uneven()"))
    if waits:
        raise ValueError(
            "uneven() does not work with DistributedDataParallel and post_localSGD_hook, which "
            "would wait for ranks that have no data left: give all ranks equally many batches, "
            "or train without DDP, and give the optimizer "
            'gradients=GradientStage(model, averager, after="host")'
        )
