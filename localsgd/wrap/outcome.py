"""``Outcome``: says soon if a program trains without being wrapped, and reports at its end."""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Sequence
from multiprocessing.util import Finalize
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from localsgd.comm.log import log
from localsgd.torch.arrays import is_sharded
from localsgd.wrap.job import Job
from localsgd.wrap.messages import say_once
from localsgd.wrap.optimizers import params_of
from localsgd.wrap.ranks import own_store
from localsgd.wrap.report import OWN_DECISIONS
from localsgd.wrap.waits import WaitWatch

# Fewer steps or passes may be a trial, as of a batch size, before the program makes its wrapper.
_TRIAL_STEPS, _TRIAL_PASSES = 2, 20
_NO_DDP = (
    "the program trains without DistributedDataParallel: start it on several processes, as for "
    "several machines, and choose its option for DDP"
)


class Outcome:
    """Follows what one process does."""

    def __init__(self, job: Job) -> None:
        self._job, self._process = job, 0
        self._steps = self._passes = 0
        self._is_explained = False
        # The backward passes of each wrapper without an optimizer.
        self._waits: WeakKeyDictionary[DistributedDataParallel, int] = WeakKeyDictionary()
        self._watch: WaitWatch | None = None

    def record_wrapper(self) -> None:
        self._is_explained = True
        self._report_at_exit()

    def record_backward(self, waiting: Sequence[DistributedDataParallel]) -> None:
        """Records a backward pass, with those of its wrappers that have no optimizer."""
        self._passes += 1
        self._report_at_exit()
        if self._passes == _TRIAL_PASSES and not self._steps:
            self._explain(_NO_DDP)
        report = self._job.report
        if self._watch is None and report.trainings:
            self._watch = WaitWatch(report, own_store(), dist.get_rank(), dist.get_world_size())
        for wrapper in waiting:
            self._waits[wrapper] = self._waits.get(wrapper, 0) + 1
            if self._waits[wrapper] == _TRIAL_STEPS + 1:
                say_once(
                    f"the DDP of {type(wrapper.module).__name__} is not replaced, and sends all "
                    "gradients, since no optimizer has its parameters: train them with one of "
                    "torch.optim, without master weights, or run it under torch.no_grad()"
                )

    def record_step(self, optimizer: Optimizer) -> None:
        """Records a step that belongs to no training."""
        self._steps += 1
        if self._is_explained:
            return
        if reason := _sharding(optimizer):
            self._explain(reason)
        elif self._steps >= _TRIAL_STEPS:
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
        report = self._job.report
        if self._watch is not None:
            self._watch.stop()
        if report.trainings:
            if report.is_local and _has_failed_in_collective():
                log.error(f"a collective has failed, perhaps for this reason. {OWN_DECISIONS}")
            if report.trainings[0].comm.rank == 0:
                log.info(report.summary())
                if warning := report.unmerged():
                    log.warning(warning)
        elif hasattr(sys, "last_traceback"):
            return
        elif self._is_explained:
            say_once("no DDP was replaced, so this job has run as without localsgd")
        else:
            self._explain(_NO_DDP)


def _sharding(optimizer: Optimizer) -> str:
    """What shards the model or the state that is being stepped, and what to do; empty for none."""
    callers = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
    if any(module.startswith("deepspeed.") for module in callers):
        return "the program uses DeepSpeed: remove its configuration, so that it uses DDP"
    for param in params_of(optimizer):
        if is_sharded(param) or {"_is_flat_param", "_fsdp_flattened"} & vars(param).keys():
            return (
                "the program shards its model, as with FSDP: choose DDP, or for FSDP2 pass the "
                "optimizer to localsgd.torch.AutoSGD in the program"
            )
    return ""


def _has_failed_in_collective() -> bool:
    """Whether this process ends with an error of torch.distributed."""
    frames = [frame for frame, _ in traceback.walk_tb(getattr(sys, "last_traceback", None))]
    return bool(frames) and frames[-1].f_globals["__name__"].startswith("torch.distributed.")
