"""What a job says if its ranks have no kernels."""

import pytest

from cli.jobs import run

pytestmark = pytest.mark.main

WITHOUT_KERNELS = """
import os, sys
rank = int(os.environ.get("PMIX_RANK") or os.environ["PMI_RANK"])
if os.environ["KERNELS_OF_RANKS"][rank] == "0":
    os.environ["LOCALSGD_KERNELS"] = "0"
elif os.environ["KERNELS_OF_RANKS"][rank] == "-":
    sys.modules["localsgd.comm.native._kernels128"] = None
import numpy as np
from localsgd import PeriodicModelAverager
averager, params = PeriodicModelAverager(2), [np.zeros(3)]
for step in range(6):
    averager.average_parameters(params)
"""


@pytest.mark.parametrize(("ranks", "lines"), [("--", 1), ("0-", 1), ("00", 0)])
def test_a_job_without_kernels_says_so_in_one_line_unless_they_are_off(tmp_path, ranks, lines):
    """For each rank, "-" means that it lacks them, and "0" that they are turned off."""
    (script := tmp_path / "train.py").write_text(WITHOUT_KERNELS)
    variables = {"KERNELS_OF_RANKS": ranks, "LOCALSGD_KERNELS": "1"}
    ended = run("run", "-n", "2", "--layout", "1+1", str(script), environment=variables)
    assert ended.returncode == 0, ended.stderr
    assert ended.stderr.count("computes in numpy, because the compiled kernels") == lines
    assert (
        ended.stderr.count("computes in numpy") == ended.stderr.count("--force-reinstall") == lines
    )
