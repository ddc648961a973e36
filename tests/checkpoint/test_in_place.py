"""A dict of arrays, lists and numbers is loaded into the objects that the program refers to."""

from functools import partial
from types import SimpleNamespace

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


@pytest.mark.parametrize("order", [("model", "log"), ("log", "model")])
def test_an_array_stays_with_a_model_whose_state_is_a_copy(tmp_path, order):
    def parts(w, best):
        model = SimpleNamespace(state_dict=w.copy, load_state_dict=partial(np.copyto, w))
        by_name = {"model": model, "log": {"best": best, "step": 0}}
        return {name: by_name[name] for name in order}

    w = np.zeros(1)
    current = parts(w, w)
    transfer(tmp_path, parts(np.full(1, 2.0), np.ones(1)), current)
    assert (w, current["log"]["best"]) == (2, 1)


def test_a_part_may_have_no_state_until_an_earlier_one_is_loaded(tmp_path):
    def parts(task, heads):
        log = {"task": task}
        head = SimpleNamespace(
            state_dict=lambda: heads[log["task"]],
            load_state_dict=lambda state: heads.update({log["task"]: state}),
        )
        return {"log": log, "head": head}

    heads = {"a": 0}
    transfer(tmp_path, parts("a", {"a": 1}), parts(None, heads))
    assert heads == {"a": 1}


@pytest.mark.parametrize("keeps", [False, True])
def test_overwriting_initial_values_that_the_program_keeps_warns(tmp_path, recwarn, keeps):
    state = {"w": np.zeros(1), "step": 0}
    _initial = state["w"] if keeps else None
    with Checkpoints(tmp_path, {"state": state}, solo(), when=every(1)) as saves:
        saves.save(1)
        saves.load()
        state["w"] = state["w"] + 1
        saves.save(2)
    assert ["in place" in str(warning.message) for warning in recwarn] == [True] * keeps


@pytest.mark.parametrize("keeps", [False, True])
def test_overwriting_the_kept_result_of_an_earlier_load_warns(tmp_path, recwarn, keeps):
    state = {"w": np.zeros(1), "step": 0}
    with Checkpoints(tmp_path, {"state": state}, solo(), when=every(1)) as saves:
        saves.save(1)
        saves.load()
        _first = state["w"] if keeps else None
        saves.load()
    assert ["in place" in str(warning.message) for warning in recwarn] == [True] * keeps
