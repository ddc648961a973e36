"""Stands in for the internal names with which the tests of 0.9.0 chose between numba and numpy.

``own_tests.py`` imports it in their ``conftest.py``. Where they turn numba off, they get numpy, and
otherwise the kernels.
"""

import sys
from types import ModuleType

from localsgd import comm
from localsgd.comm import native
from localsgd.comm.codecs import levels
from localsgd.comm.reduction import fused
from localsgd.comm.reduction.kernel_arguments import terms_of


def _module(name, **members):
    module = sys.modules[name] = ModuleType(name)
    vars(module).update(members)
    return module


def _compiled_mean(dtype, weights, *, finite=False):
    def loop(place, parts):
        return native.kernels.mean(terms_of(parts, weights), None, (parts, finite, False))

    return loop if len(weights) <= 16 and min(weights) > 0 else None


compiled = comm.compiled = _module(
    "localsgd.comm.compiled",
    LARGE_BYTES=1 << 20,
    settle=lambda: None,
    **dict.fromkeys(["_LONG", "_WANTED_S", "_WORTH_COMPILING", "is_ready"]),
)
_module("localsgd.comm.reduction.mean_loop", compiled_mean=_compiled_mean)
levels._is_compiled = None
fused.is_ready = fused.request = lambda *_: True
_fused_of = fused.Fused.of
fused.Fused.of = lambda *arguments: _fused_of(*arguments) if fused.is_ready() else None
