"""Compiles the kernels by their real launches, for a GPU that need not exist.

python compile_for.py sm_89|gfx942 BITS:DTYPE...
"""

import re
import sys
from contextlib import suppress
from types import SimpleNamespace

import torch
import triton
from triton.backends.compiler import GPUTarget

from localsgd.comm.codecs.levels import Levels
from localsgd.torch.gradients import device_codec, kernels

NAME = sys.argv[1]
IS_NVIDIA = NAME.startswith("sm_")
TARGET = GPUTarget("cuda", int(NAME[3:]), 32) if IS_NVIDIA else GPUTarget("hip", NAME, 64)
# ptxas may fuse operations that do not name their rounding. The encoder's divisions flush
# subnormal numbers with Triton 3.2, which matters only for rows with a mean above 2^126.
INEXACT_PTX = (
    r"\bfma\.|\bmad\.\S*f\d\d|\.approx|(?<!div\.rn)\.ftz|div\.full|\b(?:add|sub|mul)\.f\d\d"
)
RUN = triton.JITFunction.run
COMPILED = set()


def compile_only(kernel, *arguments, grid, warmup, **options):
    assert max(grid[1:]) < 2**16, "CUDA's limit"
    COMPILED.add(RUN(kernel, *arguments, grid=grid, warmup=True, **options))


def launch_trials(codec, dtype):
    for shape in device_codec._TRIAL_SHAPES:
        matrices = device_codec._trial_matrices(*shape).to(dtype)
        shares = device_codec._TRIAL_SHARES
        # Nothing runs, so the results differ.
        with suppress(ArithmeticError):
            device_codec.compare_with_numpy(kernels, codec, matrices, shares, matrices.device)


def launch_other_shapes(codec, dtype):
    for hosts, shape in enumerate([(2048, 2048), (4, 2**20), (2**20, 4), (33, 97), (16, 64)], 1):
        tiles = [torch.empty(shape, dtype=dtype)] * hosts
        nbytes = 8 * hosts + len(tiles) * codec.record_bytes(*shape)
        records = torch.empty(hosts, nbytes, dtype=torch.uint8)[:, 8 * hosts :]
        kernels.encode(codec, tiles, records[0])
        kernels.decode_sum(codec, records, dict.fromkeys(range(hosts), 1 / hosts), tiles)


def check_arithmetic(kernel):
    assert kernel.asm["cubin" if IS_NVIDIA else "hsaco"]
    is_decoder = kernel.name == "_decode_sum"
    if IS_NVIDIA:
        inexact = re.findall(INEXACT_PTX, kernel.asm["ptx"])
    else:
        # The assembly has fused operations within its divisions, also those of integers.
        inexact = re.findall(
            r"fmuladd|llvm\.fma\.|f(?:mul|add) (?:contract|fast)", kernel.asm["llir"]
        )
        inexact += re.findall(r"v_(?:pk_)?fma\w*", kernel.asm["amdgcn"]) * is_decoder
    assert not inexact, (kernel.name, inexact)


triton.runtime.driver.set_active(
    SimpleNamespace(
        get_current_device=lambda: 0,
        get_current_stream=lambda device: 0,
        get_current_target=lambda: TARGET,
    )
)
triton.JITFunction.run = compile_only
kernels._table = lambda numbers, dtype, device: torch.tensor(numbers, dtype=dtype)
for case in sys.argv[2:]:
    bits, name = case.split(":")
    COMPILED.clear()
    launch_trials(Levels(int(bits)), getattr(torch, name))
    before = len(COMPILED)
    launch_other_shapes(Levels(int(bits)), getattr(torch, name))
    for compiled in COMPILED:
        check_arithmetic(compiled)
    print(f"{before} kernels, and {len(COMPILED) - before} more for other shapes")
