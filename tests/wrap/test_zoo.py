"""Ordinary models train without a restart, a fall-back or a warning, and end equal in a flush."""

import json

import pytest

from localsgd.tuning.forecast import with_momentum
from localsgd.tuning.setting import Setting
from support.wrapped_jobs import SLOW_LINK, Job, run_forked


def train_zoo(folder, way, options, optimizer, decay, names=()):
    """Trains these models or all, with options of ``AutoSGD``; returns both hosts' results."""
    variables = {"LOCALSGD_WRAP": json.dumps(options)} if way == "wrap" else {}
    words = ["../support/train_zoo.py", way, json.dumps(options), optimizer, decay, *names]
    job = Job(words, folder, {**SLOW_LINK, **variables})
    run_forked([job], wrapped=way == "wrap")
    first = job.result("zoo-0.pt")
    assert {name: result["alarms"] for name, result in first.items() if result["alarms"]} == {}
    return first, job.result("zoo-1.pt")


def assert_local_steps_hold(folder, way, optimizer, decay, bits, names=()):
    rounds = Setting(period=8, bits=bits, delay=2, direct=True, short_flush=True)
    options = {"settings": {0: with_momentum(rounds, optimizer, workers=2).options()}}
    first, second = train_zoo(folder, way, options, optimizer, decay, names)
    for name in first:
        assert first[name]["weights"].isfinite().all(), name
        assert not first[name]["gradients"].equal(second[name]["gradients"]), name
        assert way == "wrap" or first[name]["weights"].equal(second[name]["weights"]), name


@pytest.mark.main
@pytest.mark.parametrize(
    ("way", "optimizer", "bits", "names"),
    [
        ("wrap", "sgd", 4, ["vgg", "bert", "max_norm"]),
        ("AutoSGD", "adam", 2, ["recommender", "lora"]),
    ],
)
def test_a_few_models_raise_no_alarm(tmp_path, way, optimizer, bits, names):
    assert_local_steps_hold(tmp_path, way, optimizer, 1e-4, bits, names)


@pytest.mark.long
@pytest.mark.ci
@pytest.mark.parametrize("way", ["AutoSGD", "wrap"])
@pytest.mark.parametrize("optimizer", ["adam", "sgd"])
@pytest.mark.parametrize("decay", [0, 1e-4, 1e-2])
@pytest.mark.parametrize("bits", [8, 4, 2])
def test_no_model_raises_an_alarm(tmp_path, way, optimizer, decay, bits):
    assert_local_steps_hold(tmp_path, way, optimizer, decay, bits)


@pytest.mark.long
@pytest.mark.ci
@pytest.mark.parametrize(("way", "optimizer"), [("wrap", "adam"), ("AutoSGD", "sgd")])
def test_by_default_all_ranks_have_one_model(tmp_path, way, optimizer):
    first, second = train_zoo(tmp_path, way, {}, optimizer, 1e-3)
    for name in first:
        assert first[name]["gradients"].equal(second[name]["gradients"]), name
        # As under DDP, each rank's forward pass shortens the rows that it reads.
        assert name == "max_norm" or first[name]["weights"].equal(second[name]["weights"]), name
