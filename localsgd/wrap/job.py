"""``Job``: the wrappers and optimizers of a process, and which of them form a training."""

from __future__ import annotations

import gc
import logging
from collections.abc import Mapping
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from localsgd.torch.arrays import check_optimizer, is_sharded
from localsgd.torch.comm import communicator
from localsgd.torch.training.scales import Scales
from localsgd.wrap import ddp, ranks
from localsgd.wrap.messages import say_once
from localsgd.wrap.optimizers import params_of
from localsgd.wrap.report import Report
from localsgd.wrap.training import Training


class Job:
    """Decides by the order in which the program makes and uses objects, so all ranks decide alike.

    Attributes:
        report: the figures of all trainings so far.
        scales: knows the program's ``GradScaler``.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        """``options`` are those of ``AutoSGD``."""
        self._options, self.report, self.scales = options, Report(), Scales()
        # The wrappers that may be replaced, with their parameters; the oldest comes first.
        self._wrappers: WeakKeyDictionary[DistributedDataParallel, dict[str, nn.Parameter]]
        self._wrappers = WeakKeyDictionary()
        # All optimizers, with the number of times that each has stepped without being expected to.
        # Of those with the same parameters, the last is expected to.
        self._optimizers: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        # Those that have been in a training, in which ranks may have skipped different steps.
        self._compared: WeakSet[Optimizer] = WeakSet()
        # The wrappers for which nothing has changed since their training was last chosen.
        self._settled: WeakSet[DistributedDataParallel] = WeakSet()
        # Those that have had a forward pass outside of ``no_sync`` since the last backward pass.
        self._used: WeakSet[DistributedDataParallel] = WeakSet()

    @property
    def trainings(self) -> list[Training]:
        reducers = filter(None, map(ddp.reducer_of, self._wrappers))
        return [*dict.fromkeys(reducer.training for reducer in reducers)]

    def add_wrapper(self, wrapper: DistributedDataParallel) -> None:
        self._wrappers[wrapper] = ddp.averaged_params(wrapper)

    def add_optimizer(self, optimizer: Optimizer) -> None:
        if optimizer not in self._optimizers:
            self._optimizers[optimizer] = 0
            self._settled.clear()

    def leave_to_torch(self, wrapper: DistributedDataParallel, reason: str) -> None:
        """Says why a wrapper is never replaced.

        Raises:
            RuntimeError: if it has been replaced already.
        """
        name = type(wrapper.module).__name__
        if ddp.reducer_of(wrapper) is not None:
            raise RuntimeError(f"localsgd wrap cannot continue to train {name}, since {reason}")
        self._wrappers.pop(wrapper, None)
        say_once(f"the DDP of {name} is not replaced, and sends all gradients, since {reason}")

    def is_waiting(self, wrapper: DistributedDataParallel) -> bool:
        """Whether a wrapper is torch's only because no optimizer has its parameters."""
        return wrapper in self._wrappers and ddp.reducer_of(wrapper) is None

    def record_forward(self, wrapper: DistributedDataParallel) -> None:
        """Records a forward pass with gradients, which may be that of a single rank."""
        if wrapper.require_backward_grad_sync:
            self._used.add(wrapper)
        if (reducer := ddp.reducer_of(wrapper)) is not None:
            reducer.training.is_step_due = True

    def before_backward(self) -> list[DistributedDataParallel]:
        """Gives trainings to the wrappers of this pass; returns those without an optimizer.

        Collective if a training is new. DDP would communicate in this pass, so all ranks are here.
        """
        used = [wrapper for wrapper in self._wrappers if wrapper in self._used]
        waiting = [*filter(self.is_waiting, used)]
        self._used.clear()
        for wrapper in used:
            self.training_of(wrapper)
        for reducer in filter(None, map(ddp.reducer_of, waiting)):
            reducer.prepare_for_backward(())
        return [*filter(self.is_waiting, waiting)]

    def training_of(self, wrapper: DistributedDataParallel) -> Training | None:
        """The training of a wrapper that all ranks are about to use. Collective if it is new."""
        if wrapper in self._wrappers and wrapper not in self._settled:
            if self._needs_training(wrapper):
                # What the program has dropped may have been freed on some ranks only.
                gc.collect()
                if self._needs_training(wrapper):
                    wrappers, optimizers = self._connected(wrapper)
                    with ddp.keeping_versions(wrappers):
                        self._start(wrappers, optimizers)
            if ddp.reducer_of(wrapper) is not None:
                self._settled.add(wrapper)
        reducer = ddp.reducer_of(wrapper)
        return None if reducer is None else reducer.training

    def training_for(self, optimizer: Optimizer, *, has_closure: bool) -> Training | None:
        """The training in which an optimizer is about to step. Collective if it is new."""
        training = self._training_with(optimizer)
        if training is not None and not (has_closure and len(self._settled) < len(self._wrappers)):
            return training
        params = params_of(optimizer)
        for wrapper, averaged in reversed([*self._wrappers.items()]):
            reducer = ddp.reducer_of(wrapper)
            # A closure runs the passes during the step.
            is_due = has_closure or (reducer is not None and reducer.training.is_step_due)
            if is_due and not params.isdisjoint(averaged.values()):
                if optimizer not in self._connected(wrapper)[1]:
                    self._optimizers[optimizer] = self._optimizers.pop(optimizer, 0) + 1
                self._settled.discard(wrapper)
                return self.training_of(wrapper)
        return None

    def _training_with(self, optimizer: Optimizer) -> Training | None:
        return next((it for it in self.trainings if optimizer in it.optimizers), None)

    def _needs_training(self, wrapper: DistributedDataParallel) -> bool:
        (wrappers, optimizers), reducer = self._connected(wrapper), ddp.reducer_of(wrapper)
        if reducer is None:
            return bool(optimizers)
        training = reducer.training
        return not ({*wrappers} <= {*training.wrappers} and {*optimizers} <= {*training.optimizers})

    def _connected(
        self, wrapper: DistributedDataParallel
    ) -> tuple[list[DistributedDataParallel], list[Optimizer]]:
        """The wrappers and optimizers that share parameters with a wrapper, also by way of others.

        An optimizer whose parameters later ones have, too, is left out, unless it takes turns.
        """
        of_wrappers = {it: set[Tensor](named.values()) for it, named in self._wrappers.items()}
        left, of_optimizers = set[Tensor]().union(*of_wrappers.values()), {}
        averaged = {*left}
        for optimizer, returns in reversed([*self._optimizers.items()]):
            params = params_of(optimizer) & averaged
            if params & left or returns > 1:
                of_optimizers[optimizer], left = params, left - params
        reached, count = of_wrappers[wrapper], 0
        while count < len(reached):
            count, groups = len(reached), (*of_wrappers.values(), *of_optimizers.values())
            reached = reached.union(*(params for params in groups if params & reached))
        return (
            [it for it, params in of_wrappers.items() if params & reached],
            [it for it, params in reversed(of_optimizers.items()) if params & reached],
        )

    def _start(self, wrappers: list[DistributedDataParallel], optimizers: list[Optimizer]) -> None:
        """Gives these a new training, which replaces any that they have. Collective."""
        named = {wrapper: self._wrappers[wrapper] for wrapper in wrappers}
        params: set[Tensor] = {param for each in named.values() for param in each.values()}
        reasons = [*map(ddp.obstacle, wrappers), self._obstacle(params)]
        if reason := next(filter(None, reasons), ""):
            for wrapper in wrappers:
                self.leave_to_torch(wrapper, reason)
            return
        # torch has not checked a wrapper with init_sync=False, or one from a pickle.
        ranks.require_all(have_met=False)
        earlier = [it for it in self.trainings if not params.isdisjoint(it.params)]
        new = [optimizer for optimizer in optimizers if optimizer not in self._compared]
        ranks.compare_optimizers(new, params, wrappers[0].process_group)
        self._compared.update(new)
        were_local = not all(training.is_synchronous() for training in earlier)
        for training in earlier:
            training.end()
        if were_local:
            self.scales.make_equal(communicator(wrappers[0].process_group), in_step=False)
        training = Training(named, optimizers, self._options, self.report)
        training.is_step_due = any(it.is_step_due for it in earlier)
        comm = self.report.trainings[-1].comm
        hosts = len(comm.topology.hosts)
        names = " and ".join(dict.fromkeys(type(it.module).__name__ for it in wrappers))
        say_once(
            f"AutoSGD has replaced the DDP of {names}, with "
            f"{sum(param.numel() for param in params):,} trained parameters, for {comm.size} "
            f"workers on {hosts} host{'s' * (hosts > 1)}",
            logging.INFO,
        )

    def _obstacle(self, params: set[Tensor]) -> str:
        """Why these parameters cannot have a training, and what to change; empty if they can."""
        if any(map(is_sharded, params)):
            return "its parameters are sharded: give each worker a whole model"
        for optimizer in self._optimizers:
            if params.isdisjoint(params_of(optimizer)):
                continue
            if any(it.__name__ == "ZeroRedundancyOptimizer" for it in type(optimizer).__mro__):
                return (
                    "a ZeroRedundancyOptimizer sends all parameters in every step: use its "
                    "optimizer_class directly"
                )
            try:
                check_optimizer(optimizer)
            except TypeError as error:
                return f"AutoSGD refuses its optimizer: {error}"
        return ""
