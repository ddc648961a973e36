"""The memory that rounds between hosts add to a model of plain arrays."""

from pathlib import Path

from cli.jobs import run

PROGRAM = """
import numpy as np
from localsgd import PeriodicModelAverager, world

def resident_mb():
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmRSS")) / 1000

comm = world()
arrays = [np.full(2_500_000, 1 + comm.rank, np.float32) for _ in range(10)]
before_mb = resident_mb()
averager = PeriodicModelAverager(2, comm=comm)
for _ in range(4):
    averager.average_parameters(arrays)
print(resident_mb() - before_mb)
assert all((array == 1.5).all() for array in arrays)
"""


def test_a_plain_average_of_100_mb_adds_less_than_a_copy(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(PROGRAM)
    ended = run("run", "-n", "2", "--layout", "1+1", str(tmp_path / "train.py"))
    assert ended.returncode == 0, ended.stderr
    assert [float(added_mb) < 100 for added_mb in ended.stdout.split()] == [True, True]
