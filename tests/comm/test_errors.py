"""Errors reach the parent of a pool, which needs to pickle them."""

from __future__ import annotations

import pickle
from importlib import import_module

import pytest

import localsgd
from localsgd.comm import RankSilent
from localsgd.simulate.worker import Lost

pytestmark = pytest.mark.main

ARGUMENTS = {
    localsgd.NotFiniteError: ("not finite", [(0, 0), (2, 5)]),
    localsgd.RankFailure: ("lost", [1, 3]),
    RankSilent: ("late", [2]),
    localsgd.Preempted: (120,),
}
PACKAGES = (
    "",
    ".comm",
    ".operations.checkpoint",
    ".averagers.decoupled",
    ".simulate",
    ".store",
    ".operations.telemetry",
)
ERRORS = {
    kind
    for name in PACKAGES
    for kind in vars(import_module(f"localsgd{name}")).values()
    if isinstance(kind, type) and issubclass(kind, BaseException)
}


@pytest.mark.parametrize("kind", sorted({*ERRORS, *ARGUMENTS, Lost}, key=str))
def test_an_error_can_be_pickled(kind):
    error = kind(*ARGUMENTS.get(kind, ["a message"]))
    error.__notes__ = ["in trial 3"]
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), copy.args, vars(copy)) == (kind, error.args, vars(error))
