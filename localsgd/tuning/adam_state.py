"""Adam's moments in the state of an optimizer of numpy or torch, also if they are quantized.

bitsandbytes keeps codes under "state1" and "state2", and the scale of each block of them under
"absmax1" and "absmax2". torchao keeps both in a subclass of ``Tensor``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from importlib import import_module
from typing import Any

FIRST_MOMENT = ("exp_avg", "state1")
SECOND_MOMENT = ("exp_avg_sq", "state2", "max_exp_avg_sq")
# The last is RMSprop's, which has no bias correction.
_SQUARES = ("exp_avg_sq", "state2", "square_avg")
_SCALES = {"state1": "absmax1", "state2": "absmax2"}
_BLOCK = 256


def scale(state: Mapping[str, Any], keys: Iterable[str], factor: float) -> None:
    """Multiplies those of these entries that a parameter's state has, in place."""
    for key in keys:
        if (values := state.get(_SCALES.get(key, key), state.get(key))) is not None:
            _wait_if_paged(values)
            local = getattr(values, "_local_tensor", values)
            target = local.scale if _is_of_torchao(local) else values
            target *= factor


def has_second_moment(state: Mapping[str, Any], shape: tuple[int, ...]) -> bool:
    """Whether the state of a parameter has one that is not factored, sharded or complex."""
    moment = _stored(state)
    is_whole = type(moment).__name__ in ("ndarray", "Tensor") or _is_of_torchao(moment)
    is_real = is_whole and ("absmax2" in state or "float" in str(moment.dtype))
    return is_real and tuple(moment.shape) == shape


def second_moment(state: Mapping[str, Any]) -> Any:
    """Its values in floating point; after changing them, call ``store_second_moment``."""
    moment = _stored(state)
    _wait_if_paged(moment)
    if "absmax2" not in state:
        return moment.dequantize() if _is_of_torchao(moment) else moment
    scales, dequantize = state["absmax2"], _bitsandbytes().dequantize_blockwise
    # The codes of a paged optimizer look like a tensor on the CPU.
    codes = moment.to(scales.device)
    return dequantize(codes, absmax=scales, code=state["qmap2"], blocksize=_BLOCK).view_as(codes)


def store_second_moment(state: Mapping[str, Any], values: Any) -> None:
    moment = _stored(state)
    if "absmax2" in state:
        quantize = _bitsandbytes().quantize_blockwise
        codes, blocks = quantize(values, code=state["qmap2"], blocksize=_BLOCK)
        moment.copy_(codes.view_as(moment))
        state["absmax2"].copy_(blocks.absmax)
    elif values is not moment:
        moment.copy_(values)


def _wait_if_paged(values: Any) -> None:
    """The CPU reads and changes paged memory, which the device must not use meanwhile."""
    if getattr(values, "is_paged", False):
        import_module("torch").accelerator.synchronize()


def _stored(state: Mapping[str, Any]) -> Any:
    return next((state[key] for key in _SQUARES if key in state), None)


def _is_of_torchao(values: object) -> bool:
    return type(values).__name__.startswith("OptimState")


def _bitsandbytes() -> Any:
    return import_module("bitsandbytes.functional")
