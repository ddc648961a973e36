"""The trainings of ``seeded.py`` have the bits that they have with the last release."""

import json
import os
import subprocess
import sys

import pytest

from support.pages import ROOT

# Trainings whose results the release had wrong, by the beginning of their name and of their line
# in the changelog.
CORRECTED = {}
# Those that differ for another reason, with the beginning of their upgrade note.
CHANGED = {}

pytestmark = pytest.mark.limit_s(900)


def digests_of(library, folder, *, kernels):
    variables = {"PYTHONPATH": f"{library}:{ROOT / 'tests'}", "LOCALSGD_KERNELS": kernels}
    command = [sys.executable, "-m", "released.seeded"]
    printed = json.loads(subprocess.check_output(command, cwd=folder, env=os.environ | variables))
    assert printed["library"] == str(library / "localsgd/__init__.py")
    return printed["digests"]


@pytest.fixture(scope="module")
def released(release):
    """The release's kernels are not built; numpy has their bits."""
    return digests_of(release, release, kernels="0")


@pytest.mark.parametrize("kernels", ["1", "0"], ids=["kernels", "numpy"])
def test_a_training_keeps_its_bits(released, kernels, tmp_path):
    today = digests_of(ROOT, tmp_path, kernels=kernels)
    changed = {name for name, digest in released.items() if today[name] != digest}
    assert changed == {name for name in released if name.startswith((*CORRECTED, *CHANGED))}


def test_each_correction_has_its_line_in_the_changelog():
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    assert [line for line in CORRECTED.values() if f"- {line}" not in changelog] == []
    assert [note for note in CHANGED.values() if f"| {note}" not in changelog] == []
