"""Importing this lets Triton's interpreter run the codec's kernels on the simulated device.

A launch first runs what the current stream has queued. Each load and store is counted, and must be
aligned and within the launch's tensors. The interpreter allows one thread at a time.
"""

import os
from collections import Counter
from types import SimpleNamespace

# Triton reads it when it is imported.
os.environ["TRITON_INTERPRET"] = "1"

import numpy as np
import torch
from triton.runtime import interpreter

from localsgd.torch.gradients import device_codec, kernels
from support.accelerator import KIND

# "launches" and "bytes".
COUNTS = Counter()
# As in simulated_device/memory.h.
_HIDDEN = np.uint64(1 << 54)
_MEMORY = interpreter._interpreter
_STACK_ARGUMENTS = kernels._stack_arguments
_PATCH_TENSOR = interpreter._patch_lang_tensor
_PATCH_LANGUAGE = interpreter._patch_lang
_PATCHED = {}
_TILES = []
_SPANS = []


def _stack_arguments(tiles):
    _TILES[:] = tiles
    return _STACK_ARGUMENTS(tiles)


def _launch(kernel, grid, *arguments):
    tensors = [*_TILES, *filter(torch.is_tensor, arguments)]
    assert {tensor.device.index for tensor in tensors} == {torch.accelerator.current_device_index()}
    parts = [part for whole in tensors for part in ([whole] if whole.is_contiguous() else whole)]
    _SPANS[:] = np.array(sorted((part.data_ptr(), part.nbytes) for part in parts), np.uint64).T
    torch.accelerator.current_stream().synchronize()
    COUNTS["launches"] += 1
    _PATCHED.clear()
    with np.errstate(all="ignore"):
        kernel[grid](*arguments)


def _checked(addresses, mask, itemsize):
    used = addresses[mask.astype(bool)]
    starts, lengths = _SPANS
    span = np.searchsorted(starts, used, "right") - 1
    assert (used - starts[span] < lengths[span]).all(), "illegal memory access"
    assert not (used % itemsize).any(), "misaligned address"
    COUNTS["bytes"] += used.size * itemsize
    return addresses & ~_HIDDEN


def _load(addresses, mask, others, dtype):
    return _MEMORY.load(_checked(addresses, mask, dtype.itemsize), mask, others, dtype)


def _store(addresses, values, mask):
    _MEMORY.store(_checked(addresses, mask, values.itemsize), values, mask)


def _patch_language(function):
    """Once per launch and module; doing it in every call takes most of the interpreter's time."""
    if function.__module__ not in _PATCHED:
        _PATCHED[function.__module__] = _PATCH_LANGUAGE(function)
    return _PATCHED[function.__module__]


def _patch_tensor(tensor, *others):
    _PATCH_TENSOR(tensor, *others)
    # Triton 3.2 calls int() on an array, which numpy 2.4 refuses.
    tensor.__index__ = lambda self: self.handle.data.item()


device_codec._DEVICE_TYPE = KIND
kernels._launch = _launch
kernels._stack_arguments = _stack_arguments
interpreter._interpreter = SimpleNamespace(load=_load, store=_store)
interpreter._patch_lang = _patch_language
interpreter._patch_lang_tensor = _patch_tensor
interpreter.interpreter_builder.options = interpreter.InterpreterOptions(sanitize_overflow=False)
# It would work on copies of the arguments, to which a table of addresses does not lead.
interpreter.GridExecutor._init_args_hst = lambda _, arguments, options: (arguments, options)
interpreter.GridExecutor._restore_args_dev = lambda *_: None
