"""The last release, from git; ``make test-released RELEASE=commit`` compares with another."""

import os
import subprocess

import pytest

from support.pages import ROOT

LAST_RELEASE = "ff3498ac"


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    """A folder with the files of that release."""
    folder = tmp_path_factory.mktemp("release")
    commit = os.environ.get("RELEASE", LAST_RELEASE)
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    return folder
