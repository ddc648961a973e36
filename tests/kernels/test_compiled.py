"""The kernels compile for GPUs of NVIDIA and AMD; none is needed, and nothing runs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.limit_s(600)
@pytest.mark.parametrize(
    ("target", "cases"),
    [
        ("sm_75", ["2:float16", "4:bfloat16"]),
        ("sm_89", ["2:float32"]),
        ("sm_90", ["4:float32"]),
        ("gfx942", ["2:bfloat16", "4:float16"]),
    ],
)
def test_the_trial_compiles_all_that_a_pass_needs_with_exact_arithmetic(target, cases, tmp_path):
    variables = {**os.environ, "TRITON_INTERPRET": "0", "TRITON_CACHE_DIR": str(tmp_path)}
    command = [sys.executable, Path(__file__).with_name("compile_for.py"), target, *cases]
    ended = subprocess.run(command, env=variables, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout == "7 kernels, and 0 more for other shapes\n" * len(cases)
