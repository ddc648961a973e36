"""The benchmark's unit of time: a forward and backward pass, which drifts with the machine."""

from __future__ import annotations

from collections.abc import Callable
from time import thread_time

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks


class PassClock:
    """Measures the processor time that the training thread spends in a model's passes.

    DDP's reducer, its communication hooks and ``wrap`` also run on that thread: around the model's
    ``forward``, around ``backward``, and within it whenever a parameter has received its gradient.
    So the clock stops just before each parameter receives it, and restarts when autograd next reads
    a saved tensor, as every costly operation does first. This treats all methods alike, and does
    not depend on the order of their hooks, which ``wrap`` replaces during a run.

    Attributes:
        passes_s: the time of each pass so far.
    """

    def __init__(self, model: nn.Module) -> None:
        """Call it before a method wraps the model."""
        self.passes_s: list[float] = []
        self._started_s: float | None = None
        model.register_forward_pre_hook(lambda module, inputs: self._start())
        model.register_forward_hook(lambda module, inputs, output: self._stop())
        for param in model.parameters():
            # type: torch does not annotate it
            param.register_hook(lambda grad: self._stop())  # type: ignore[no-untyped-call]

    def run_pass(
        self, module: nn.Module, inputs: Tensor, criterion: Callable[[Tensor], Tensor]
    ) -> None:
        """Computes the gradients of ``criterion(module(inputs))``.

        Args:
            module: the model, or a wrapper of it.
        """
        self.passes_s.append(0.0)
        with saved_tensors_hooks(Tensor.detach, self._unpack):
            loss = self._timed(criterion, module(inputs))
        torch.autograd.backward(loss)

    def _timed(self, criterion: Callable[[Tensor], Tensor], output: Tensor) -> Tensor:
        self._start()
        loss = criterion(output)
        self._stop()
        return loss

    def _unpack(self, saved: Tensor) -> Tensor:
        self._start()
        return saved

    def _start(self) -> None:
        if self._started_s is None:
            self._started_s = thread_time()

    def _stop(self) -> None:
        if self._started_s is not None:
            self.passes_s[-1] += thread_time() - self._started_s
            self._started_s = None
