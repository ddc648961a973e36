"""Runs the adapter's tensor operations outside of torch's modes.

Modes change new tensors and results: tensors made in ``inference_mode`` cannot be trained, autocast
rounds products, and with ``torch.func`` or a ``FakeTensorMode`` tensors have no memory. They are
meant for the user's computations, not for copying and averaging parameters.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor

from localsgd.comm.waiting import Background

# type: private names are read at their use, so that ``wrap`` can check them first
_TORCH: Any = torch


@contextmanager
def outside_modes() -> Iterator[None]:
    """Leaves all modes that change values, in this thread; also usable as a decorator.

    Modes that only observe, such as profilers, stay active.
    """
    try:
        # Leaving inference mode turns the recording of gradients on, so it comes first.
        with (
            _outside_owners() if _has_owner() else nullcontext(),
            torch.no_grad(),
            torch._C._DisableAutocast(),
        ):
            yield
    finally:
        # Weights in autocast's cache may be outdated now.
        torch.clear_autocast_cache()
        # Constructors connect and add their hooks in this block, whose end may reset this flag.
        keep_hooks_in_thread()


def _has_owner() -> bool:
    """Whether new tensors would belong to a mode or to a transformation."""
    return (
        torch.is_inference_mode_enabled()
        or torch._C._are_functorch_transforms_active()
        or torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE) is not None
    )


@contextmanager
def _outside_owners() -> Iterator[None]:
    fake = torch._C._unset_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE)
    try:
        with (
            _TORCH._functorch.pyfunctorch.temporarily_clear_interpreter_stack(),
            torch.inference_mode(False),
        ):
            yield
    finally:
        if fake is not None:
            torch._C._set_dispatch_mode(fake)


def keep_hooks_in_thread() -> None:
    """If only one thread may call MPI, lets backward passes run in the thread that starts them.

    Otherwise the hooks of a GPU's gradients run in a thread of autograd.
    """
    if not Background.has_thread:
        torch.autograd.set_multithreading_enabled(False)


def outside_tensor_modes() -> AbstractContextManager[None]:
    """``outside_modes`` for code that only makes tensors; it costs little if no mode owns them."""
    return outside_modes() if _has_owner() else nullcontext()


def owner_of(tensor: Tensor) -> str | None:
    """The mode or transformation to which a tensor belongs; None for an ordinary tensor."""
    if tensor.is_inference():
        return "torch.inference_mode"
    if _TORCH._C._functorch.is_functorch_wrapped_tensor(tensor):
        return "a transformation of torch.func"
    if any(kind.__name__ == "FakeTensor" for kind in type(tensor).__mro__):
        return "a FakeTensorMode"
    return None
