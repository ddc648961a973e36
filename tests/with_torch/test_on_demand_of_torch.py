"""``import localsgd.frameworks`` once imported the part for PyTorch, and programs rely on that."""

from __future__ import annotations

from pathlib import Path

from support.forked import run_job

PROGRAM = """
import localsgd.frameworks
print(localsgd.torch.DiLoCo.__name__, localsgd.frameworks.trainings.Trainings.__name__)
"""


def test_importing_frameworks_is_enough_for_the_methods_of_torch(tmp_path: Path) -> None:
    (script := tmp_path / "program.py").write_text(PROGRAM)
    assert run_job([script]).split() == ["DiLoCo", "Trainings"]
