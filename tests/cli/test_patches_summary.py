"""The last line of ``localsgd info --patches``."""

from __future__ import annotations

import platform

import pytest

from localsgd.cli import patches
from localsgd.comm.support.patches import Feature

NOTHING = "Nothing is missing in the installed libraries."
UNCHECKED = "Nothing is missing in the table, but the features that are left out are unchecked."


@pytest.mark.parametrize(
    ("needs", "import_errors", "expected"),
    [
        ({"sys": ["exit"]}, [], NOTHING),
        ({"absent_library": ["name"]}, [], NOTHING),
        ({"sys": ["exit"]}, ["cannot import name 'Join'"], UNCHECKED),
        ({"sys": ["gone"]}, [], f"Missing: in Python {platform.python_version()}, sys lacks gone."),
    ],
)
def test_the_last_line_says_what_is_missing(needs, import_errors, expected, monkeypatch, capsys):
    features = {}
    monkeypatch.setattr("localsgd.comm.support.patches.FEATURES", features)
    monkeypatch.setattr(patches, "FEATURES", features)
    monkeypatch.setattr(patches, "load_features", lambda: import_errors)
    for name in ("first", "second"):
        Feature(name, lost="it is off", needs=needs)
    patches.show_patches()
    assert capsys.readouterr().out.splitlines()[-1] == expected
