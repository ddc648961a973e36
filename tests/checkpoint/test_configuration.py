"""Settings come back as they were saved, or are refused before training begins."""

from __future__ import annotations

import enum
import json
import warnings
from collections import OrderedDict
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from checkpoint.saving import Saving


class Color(str, enum.Enum):  # noqa: UP042 (its str() is not its value)
    RED = "red"


@pytest.mark.parametrize(
    "settings",
    [
        {"lr": 0.1, "drop_lr_at": {4: 0.5, 16: 0.1}},
        {"betas": (0.9, 0.999), "data": Path("data"), "color": Color.RED},
        {"lr": np.float32(0.5), "steps": np.int64(3), "on": np.True_, "sizes": np.arange(3)},
        {"mixed": {1: "a", "b": 2, None: 3, 0.5: 4, np.int64(7): 5}},
        {"least": float("nan"), "most": float("inf")},
        OrderedDict(b=1, a=[None, True, "é\ud800"]),
        None,
    ],
    ids=["numbers as keys", "paths", "numpy", "mixed keys", "nan", "order", "none"],
)
def test_equal_settings_load_without_a_warning(tmp_path: Path, settings: Any) -> None:
    saving = Saving(tmp_path, configuration=settings)
    saving.save(1)
    saving.saves.close()
    saving = Saving(tmp_path, configuration=settings)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert saving.load() == 1.0
    saving.saves.close()


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"model": {"act": [max]}}, r"builtin_.* at configuration\['model'\]\['act'\]\[0\]"),
        ({"tags": {1, 2}}, r"got set at configuration\['tags'\]"),
        ({"by": {(1, 2): 3}}, r"keys .* got \(1, 2\) in configuration\['by'\]"),
        ({"at": {4: 0.5, "4": 0.1}}, r"keys must differ as strings, got '4' twice in .*\['at'\]"),
        (b"raw", "got bytes at configuration"),
    ],
)
def test_what_cannot_be_kept_is_refused_at_once(tmp_path: Path, settings: Any, words: str) -> None:
    with pytest.raises((TypeError, ValueError), match=words):
        Saving(tmp_path, configuration=settings)


def test_settings_are_kept_as_they_were_at_the_start(tmp_path: Path) -> None:
    settings = {"lr": 0.1}
    saving = Saving(tmp_path, configuration=settings)
    settings["lr"] = 0.2
    saving.save(1)
    saving.saves.close()
    saving = Saving(tmp_path, configuration=settings)
    with pytest.warns(UserWarning, match=r"configuration {'lr': 0.1}; this .* {'lr': 0.2}"):
        saving.load()
    saving.saves.close()


def test_checkpoints_load_whose_digest_release_0_1_0_took_of_numbers_as_keys(
    tmp_path: Path,
) -> None:
    """It put 4 before 16, and wrote texts."""
    settings = {"lr": 0.1, "drop_lr_at": {4: 0.5, 16: 0.1, 0.5: 1}}
    saving = Saving(tmp_path, configuration=settings)
    saving.save(1)
    path = tmp_path / "step-000000001/manifest.json"
    content = json.loads(path.read_text())
    del content["sha256"], content["release"]
    content["configuration"] = settings
    text = json.dumps(content, sort_keys=True, separators=(",", ":"))
    path.write_text(json.dumps({**content, "sha256": sha256(text.encode()).hexdigest()}, indent=1))
    assert saving.load() == 1.0
    saving.saves.close()
