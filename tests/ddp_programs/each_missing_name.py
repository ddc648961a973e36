"""Removes each declared name in turn, and prints how many it has removed."""

import sys
from copy import copy
from pathlib import Path

import pytest

from localsgd.cli.patches import load_features, state_of
from localsgd.comm.support import patches

sys.path.append(str(Path(__file__).parents[1]))
from support.renaming import hide


def reaction_without(declared, name):
    """The warnings or the error. No patch may apply."""
    feature = copy(declared)
    feature._is_installed = False
    replaced = []
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(patches, "_replace", lambda *given: replaced.append(given))
        hide(monkeypatch, *name)
        is_installed = feature.install()
    assert not is_installed and not replaced, name
    if feature.is_required:
        with pytest.raises(patches.UnsupportedVersionError) as refusal:
            feature.react(feature.problem)
        return [str(refusal.value)]
    warnings = []
    for _ in range(2):
        assert not feature.react(feature.problem, warnings.append)
    return warnings


load_features()
count = 0
for feature in [*patches.FEATURES.values()]:
    if not state_of(feature).startswith("ok"):
        continue
    # Every class inherits a constructor.
    for name in (name for name in feature.names() if name.name != "__init__"):
        (message,) = reaction_without(feature, name)
        library = patches.with_version(name.library)
        assert message.startswith(f"{feature.lost}, since in {library}, "), message
        assert f" lacks {name.name}: " in message, message
        count += 1
print(count)
