"""Loops that are on disk serve far less work than would justify compiling them."""

from collections import Counter
from unittest.mock import Mock

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, optim, run_threads
from localsgd.comm import compiled
from localsgd.comm.compiled import _WORTH_COMPILING
from localsgd.comm.reduction import fused


@pytest.fixture(autouse=True)
def new_process(tmp_path, monkeypatch):
    monkeypatch.setenv("LOCALSGD_CACHE", str(tmp_path / "loops"))
    monkeypatch.setattr(compiled, "_WORTH_COMPILING", _WORTH_COMPILING)
    monkeypatch.setattr(compiled, "_VALUES", Counter())
    monkeypatch.setattr(compiled, "_REHEARSALS", {})
    monkeypatch.setattr(compiled, "_IS_LOADED", {})
    monkeypatch.setattr(compiled, "_WANTED", set())


def times(factor):
    return compiled.compiled(lambda value: factor * value)


def can_load(loop):
    compiled.load(loop, lambda: loop(1))
    compiled.settle()
    return compiled.is_ready(loop, 4096, lambda: loop(1))


def test_only_a_loop_on_disk_is_loaded_and_another_can_be_compiled_later():
    times(2)(1)
    assert can_load(times(2))
    missing = times(3)
    assert not can_load(missing) and not missing.signatures
    assert compiled.Compiler.begun == compiled.Compiler.ended
    assert missing(5) == 15


@pytest.mark.parametrize("folder", ["0", "empty", "/dev/null/loops"])
def test_without_files_numba_is_not_imported(folder, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LOCALSGD_CACHE", folder)
    monkeypatch.setattr(compiled, "_numba", numba := Mock())
    assert not can_load(abs) and not numba.called


def train(rows, setting, steps):
    def work(comm):
        params = Arena({"w": np.zeros((rows, 1024), np.float32)}, comm)
        optimizer = AutoSGD(optim.SGD(params, 0.1), settings={0: setting})
        for _ in range(steps):
            optimizer.step()

    run_threads(2, work, hosts="1+1")


@pytest.mark.parametrize(
    ("rows", "steps", "loads"), [(512, 1, True), (400, 2, False), (400, 44, True)]
)
def test_rounds_load_at_once_or_when_numpy_has_lost_as_much(rows, steps, loads, monkeypatch):
    monkeypatch.setattr(fused, "load", load := Mock())
    train(rows, {"period": 2, "bits": 8, "direct": True}, steps)
    assert load.called == loads and not compiled._REHEARSALS
