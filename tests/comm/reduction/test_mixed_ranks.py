"""Ranks with and without the kernels train together, and get the bits of either."""

import sys

import pytest

from support.kernels import require_kernels
from support.watchdog import run_program

PROGRAM = """
import hashlib, os, sys
os.environ["LOCALSGD_KERNELS"] = sys.argv[1][int(os.environ["OMPI_COMM_WORLD_RANK"])]
import numpy as np
from localsgd import ModelAverager, codecs, every, outer, world
from localsgd.comm import native

comm, digest = world(), hashlib.sha256()
assert (native.kernels is None) == (sys.argv[1][comm.rank] == "0")
random = np.random.default_rng(comm.rank)
nesterov = {"outer": outer.SGD(0.7, momentum=0.9, nesterov=True)}
SIZES = (50, "float64"), (20_001, "float64"), (1_100_001, "float32"), (300_001, "bfloat16")
for options in ({}, nesterov, {**nesterov, "compress": codecs.TwoBit()}):
    for count, dtype in SIZES:
        params = [np.zeros(count, dtype), np.zeros(7, dtype)]
        averager = ModelAverager(every(1), **options)
        averager.begin(params)
        for step in range(3):
            params[0] += random.standard_normal(count).astype(dtype)
            if step == 2:
                averager.record_samples(1 + comm.rank)
            averager.average_parameters(params)
        digest.update(params[0].tobytes())
comm.agree(digest.hexdigest(), "the parameters")
if comm.rank == 0:
    print(digest.hexdigest())
"""


@pytest.mark.parametrize("layout", ["3", "2+1", "1+1+1"])
@pytest.mark.long
@pytest.mark.ci
def test_ranks_may_differ_in_having_the_kernels(tmp_path, layout):
    require_kernels()
    (tmp_path / "train.py").write_text(PROGRAM)
    digests = set()
    for has_kernels in ("000", "101", "010"):
        launch = [sys.executable, "-m", "localsgd.cli", "run", "-n", "3", "--layout", layout]
        ended = run_program([*launch, "train.py", has_kernels], cwd=tmp_path)
        assert ended.returncode == 0, ended.stderr
        digests.add(ended.stdout)
    assert len(digests) == 1
