"""``Outcome``: says soon if a program trains without being wrapped, and reports at its end."""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Sequence
from multiprocessing.util import Finalize
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch.optim import Optimizer

from localsgd.comm import RankFailure
from localsgd.comm.support.log import log
from localsgd.torch.distributed.backends import new_keys
from localsgd.wrap.ddp import WRAPPERS, Wrapper
from localsgd.wrap.messages import say_once
from localsgd.wrap.optimizers import is_shard, params_of
from localsgd.wrap.ranks import own_store
from localsgd.wrap.report import OWN_DECISIONS, Report
from localsgd.wrap.stalls import Stalls
from localsgd.wrap.training import Training

# Fewer steps or passes may be a trial, as of a batch size, before the program makes its wrapper.
TRIAL_STEPS, _TRIAL_PASSES = 2, 20
_UNUSED_STEPS = 8
_SHARD_PER_HOST = "on several hosts, pass --shard-per-host if the model fits one, or choose DDP"
_NO_DDP = (
    "so far the program trains without DistributedDataParallel: start it on several processes, as "
    "for several machines, and choose its option for DDP"
)


class Outcome:
    """Follows what one process does."""

    def __init__(self, report: Report) -> None:
        self._report, self._process = report, 0
        self._steps = self._passes = 0
        self._is_explained = False
        # The backward passes of each wrapper without an optimizer.
        self._waits: WeakKeyDictionary[Wrapper, int] = WeakKeyDictionary()
        self._watch: Stalls | None = None

    def record_wrapper(self) -> None:
        self._is_explained = True
        self._report_at_exit()

    def record_training(self, training: Training) -> None:
        """Collective."""
        self.record_wrapper()
        if self._watch is not None:
            self._watch.stop()
        store = new_keys(own_store(), dist.get_rank(), dist.get_world_size())
        self._watch = Stalls(self._report, store, training.device)

    def record_backward(self, wrappers: Sequence[Wrapper]) -> None:
        """Records a backward pass."""
        self._passes += 1
        self._report_at_exit()
        if self._passes == _TRIAL_PASSES and not self._steps:
            self._explain(_NO_DDP)
        for wrapper in wrappers:
            if wrapper.passes or wrapper.is_left_to_torch or not wrapper.expects_pass:
                continue
            self._waits[wrapper] = self._waits.get(wrapper, 0) + 1
            if self._waits[wrapper] == TRIAL_STEPS + 1:
                say_once(
                    f"the DDP of {type(wrapper.ddp.module).__name__} is not replaced, and sends "
                    "all gradients, since no optimizer has its parameters: train them with one of "
                    "torch.optim, without master weights, or run it under torch.no_grad()"
                )

    def record_step(self, optimizer: Optimizer) -> None:
        """Records a step that belongs to no training."""
        self._steps += 1
        if self._steps == _UNUSED_STEPS and not self._report.trainings:
            _name_unused_wrappers()
        if self._is_explained:
            return
        if reason := _sharding(optimizer):
            self._explain(reason)
        elif self._steps >= TRIAL_STEPS:
            self._explain(_NO_DDP)

    def _explain(self, reason: str) -> None:
        if not self._is_explained:
            self._is_explained = True
            say_once(f"nothing is wrapped, since {reason}")

    def _report_at_exit(self) -> None:
        if self._process != os.getpid():
            self._process, self._watch = os.getpid(), None
            # Unlike atexit, this also runs in the processes of mp.spawn.
            Finalize(None, self._end, exitpriority=0)

    def _end(self) -> None:
        report = self._report
        if self._watch is not None:
            self._watch.stop()
        if report.trainings:
            if _has_lost_rank():
                log.error(
                    "a collective has failed, since another rank does not answer: it was killed or "
                    f"cut off, or has left the loop{f'. {OWN_DECISIONS}' * report.is_local}"
                )
            if report.trainings[0].comm.rank == report.trainings[0].comm.part == 0:
                report.conclude_choices()
                log.info(report.summary())
                if warning := report.unmerged():
                    log.warning(warning)
        elif hasattr(sys, "last_traceback"):
            return
        elif self._is_explained:
            say_once("no DDP was replaced, so this job has run as without localsgd")
        else:
            self._explain(_NO_DDP)


def _name_unused_wrappers() -> None:
    for wrapper in [*WRAPPERS.values()]:
        if not (wrapper.is_left_to_torch or wrapper.has_averaged):
            say_once(
                f"the DDP of {type(wrapper.ddp.module).__name__} is not replaced, since the "
                "program trains without calling it outside of no_sync. If it averages gradients "
                "itself, remove that, and call the wrapper instead of its module"
            )


def _sharding(optimizer: Optimizer) -> str:
    """What shards the model or the state that is being stepped, and what to do; empty for none."""
    callers = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
    if any(module.startswith("deepspeed.") for module in callers):
        return f"the program uses DeepSpeed: {_SHARD_PER_HOST}"
    if any(map(is_shard, params_of(optimizer))):
        return f"the program shards its model, as with FSDP: {_SHARD_PER_HOST}"
    return ""


def _has_lost_rank() -> bool:
    """Whether this process ends with an error of a connection; gloo has no class for these."""
    error = getattr(sys, "last_value", None)
    return isinstance(error, RankFailure | dist.DistNetworkError) or "gloo/transport" in str(error)
