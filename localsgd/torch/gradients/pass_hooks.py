"""``PassHooks``: tells a stage of the gradients that backward passes complete.

Averaging needs a hook on each parameter. In local steps a stage only needs to learn that there was
a pass, so a regular loop keeps the hooks of the first and the last parameter. Such a loop sets the
gradients to None before each pass, so a gradient shows a pass that has reached neither. It does not
show that pass's mode: it counts as a training pass if the model is in train mode in the calls of
``zero_grad`` before and after it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from torch import Tensor
from torch.utils.hooks import RemovableHandle

# A loop is regular after this many local steps in a row with ``zero_grad`` and a pass.
_REGULAR_STEPS = 16


class PassHooks:
    """Calls ``hook`` with a parameter when its gradient is complete."""

    def __init__(self, params: Sequence[Tensor], hook: Callable[[Tensor], None]) -> None:
        self._hook = hook
        self._inner_params = params[1:-1]
        self._outer_handles = self._register([*params[:1], *params[1:][-1:]])
        self._inner_handles = self._register(self._inner_params)
        self._regular_steps = 0
        self._is_cleared = False

    @property
    def _has_all(self) -> bool:
        return self._regular_steps < _REGULAR_STEPS

    def record_zero_grad(self, *, is_regular: bool) -> None:
        """``is_regular``: whether it sets the gradients to None, before a local step."""
        if is_regular:
            self._is_cleared = True
        else:
            self.restore()

    def record_step(self, *, is_regular: bool) -> None:
        """``is_regular``: whether the step is local, and a hook has seen its pass."""
        if is_regular and self._is_cleared:
            self._regular_steps += 1
        else:
            self.restore()
        self._is_cleared = False
        if self._regular_steps == _REGULAR_STEPS:
            _remove(self._inner_handles)

    def may_have_missed(self, params: Iterable[Tensor]) -> bool:
        """Whether there was a pass since ``zero_grad`` that may have reached no hook."""
        if self._has_all or not self._is_cleared:
            return False
        return any(param.grad is not None for param in params)

    def restore(self) -> None:
        """Gives each parameter its hook until the loop is regular again; also within a pass."""
        if not self._has_all:
            self._inner_handles = self._register(self._inner_params)
        self._regular_steps = 0

    def close(self) -> None:
        _remove([*self._outer_handles, *self._inner_handles])
        self._inner_params = ()

    def _register(self, params: Iterable[Tensor]) -> list[RemovableHandle]:
        return [_with_hook(param, self._hook) for param in params]


def _with_hook(param: Tensor, hook: Callable[[Tensor], None]) -> RemovableHandle:
    """torch refuses a hook for a frozen parameter, but keeps one that it has."""
    requires_grad = param.requires_grad
    try:
        param.requires_grad = True
        # type: torch does not annotate it
        handle: RemovableHandle = param.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]
    finally:
        param.requires_grad = requires_grad
    return handle


def _remove(handles: Iterable[RemovableHandle]) -> None:
    for handle in handles:
        handle.remove()
