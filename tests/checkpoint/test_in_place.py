"""A dict of arrays, lists and numbers is loaded into the objects that the program refers to."""

import numpy as np
import pytest

from localsgd import Arena, Checkpoints, every, solo

pytestmark = pytest.mark.main


def transfer(folder, saved, current):
    with Checkpoints(folder, saved, solo(), when=every(1)) as saves:
        saves.save(1)
    with Checkpoints(folder, current, solo(), when=every(1)) as saves:
        assert saves.load() == 1


def test_arrays_and_lists_at_any_depth_keep_their_identity(tmp_path):
    def state(w, layers, losses, rate):
        return {"state": {"w": w, "net": {"layers": layers}, "log": {"loss": losses}, "lr": rate}}

    params = Arena(np.zeros(1), solo())
    bias = np.zeros(1)
    losses = []
    current = state(params["0"], [(bias,)], losses, 0.1)
    transfer(tmp_path, state(np.ones(1), [(np.full(1, 2.0),)], [3.0, 4.0], 0.5), current)
    assert (params.flat, bias, losses, current["state"]["lr"]) == (1, 2, [3, 4], 0.5)
    assert current["state"]["w"] is params["0"] and current["state"]["log"]["loss"] is losses


def test_what_does_not_fit_is_replaced_and_a_configuration_stays(tmp_path):
    configuration = {"epochs": 20, "milestones": [15]}
    state = {"a": np.zeros(2), "b": np.zeros(1, int), "c": np.broadcast_to(0.0, 1), "d": None}
    saved = {key: np.full(1, 0.5) for key in state} | {"config": {"epochs": 9, "milestones": [5]}}
    state["config"] = configuration
    transfer(tmp_path, {"state": saved}, {"state": state})
    assert state == saved and configuration == {"epochs": 20, "milestones": [15]}


def test_entries_that_start_as_one_object_get_their_own_values(tmp_path):
    def parts(model, initial, w, best, train, test):
        state = {"w": w, "best": best, "train": train, "test": test}
        return {"model": {"w": model}, "state": state, "other": {"initial": initial, "step": 0}}

    saved = parts(*np.arange(1.0, 5.0).reshape(4, 1), [5], [6])
    model = np.zeros(1)
    w = np.zeros(1)
    losses = []
    current = parts(model, model, w, w[:], losses, losses)
    transfer(tmp_path, saved, current)
    assert current == saved and (model, w, losses) == (1, 3, [5])
