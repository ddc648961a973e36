"""``Passes``: tells a training about the backward passes of its wrappers, and their waits."""

from __future__ import annotations

import time
from collections.abc import Sequence

from localsgd.torch.device import is_capturing
from localsgd.wrap.ddp import Wrapper
from localsgd.wrap.replica import Wrappers
from localsgd.wrap.training import Training

# Timing a pass waits for its device. So one of this many is timed, and stands for the others.
_TIMED_PASSES = 64


class Passes:
    """Its wrappers keep it alive, and with it the training.

    Attributes:
        is_latest: whether the program's last backward pass was one that DDP would average.
    """

    def __init__(self, replica: Wrappers, training: Training) -> None:
        self.replica, self.training, self.is_latest = replica, training, False
        self._count, self._device_wait_s = 0, 0.0
        self._is_on_device = training.device.type != "cpu"
        self._is_captured = self._is_timed = False

    def begin(self, wrappers: Sequence[Wrapper]) -> None:
        """Call it before each backward pass of the program."""
        training, expecting = self.training, [it for it in wrappers if it.expects_pass]
        self._is_captured = self._is_on_device and is_capturing(training.device)
        if expecting and not self._is_captured and self.replica.joining is None:
            training.look_ahead()
        stopwatch = training.averager.stopwatch
        if self._is_on_device:
            is_due = stopwatch.is_on or self._count % _TIMED_PASSES == 2
            self._is_timed = is_due and not (training.setting.period or self._is_captured)
        for wrapper in wrappers:
            wrapper.last_gradient_s = 0.0
            wrapper.synchronize = stopwatch.synchronize if self._is_timed else None
        for wrapper in expecting if self._is_captured else ():
            training.is_replayed = True
            wrapper.prepare_capture()

    def end(self, wrappers: Sequence[Wrapper]) -> None:
        """Call it after that pass. Collective if DDP would average its gradients."""
        training, last_gradient_s = self.training, 0.0
        # A loss that caches its gradients runs its forward passes during the backward pass.
        for wrapper in () if self._is_captured else wrappers:
            if wrapper.expects_pass and wrapper.last_gradient_s:
                last_gradient_s = max(last_gradient_s, wrapper.last_gradient_s)
                wrapper.end_pass()
                training.figures.count_pass(wrapper.nbytes)
        self.is_latest = last_gradient_s > 0
        if not self.is_latest:
            return
        training.is_step_due = training.has_unused_gradients = True
        self._count += 1
        if training.setting.period:
            return
        if self._is_timed:
            training.averager.stopwatch.synchronize()
            self._device_wait_s = time.monotonic() - last_gradient_s
        waited_s = time.monotonic() - last_gradient_s
        training.averager.stopwatch.add_wait(waited_s)
        training.figures.waited_s += max(waited_s, self._device_wait_s)
