"""Trainings with PyTorch that earlier releases saved continue with the same bits."""

from __future__ import annotations

from pathlib import Path

import pytest

from localsgd.torch import Checkpoints
from released import pickles, stored
from released.continuing import (
    RELEASED,
    cases_of,
    continue_checkpoint,
    continue_state_dicts,
    releases_with,
)
from released.torch_trainings import TorchWorker

STATES = {
    release: stored.read(RELEASED / release / "torch.json")
    for release in releases_with("torch.json")
}


@pytest.mark.parametrize(("release", "name"), cases_of(STATES))
def test_a_state_dict_continues_as_it_did_in_its_release(release: str, name: str) -> None:
    continue_state_dicts(release, name, STATES[release][name], TorchWorker)


@pytest.mark.long
@pytest.mark.parametrize("release", releases_with("checkpoints"))
def test_a_checkpoint_continues_as_it_did_in_its_release(release: str, tmp_path: Path) -> None:
    continue_checkpoint(release, "torch", STATES[release], TorchWorker, Checkpoints, tmp_path)


@pytest.mark.parametrize(
    ("name", "data"),
    [
        pytest.param(*one, id=f"{release}-{one[0]}")
        for release, *one in pickles.stored(of_torch=True)
    ],
)
def test_a_pickle_behaves_like_a_new_object(name: str, data: bytes) -> None:
    pickles.require_same(name, data)
