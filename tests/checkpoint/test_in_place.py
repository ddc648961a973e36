"""A dict of arrays, lists and numbers is loaded into the objects that the program refers to."""

import gc
import re
import tracemalloc
import weakref
from contextlib import nullcontext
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


def replaces(names):
    return pytest.warns(UserWarning, match=re.escape(f"load() has replaced {names}"))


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
    with replaces("parts['state']['best'], parts['other']['initial']"):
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
    with replaces("parts['log']['best']"):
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


def save(folder, step=1, **parts):
    with Checkpoints(folder, parts, solo(), when=every(1)) as saves:
        saves.save(step)


def load(folder, state, step=None, **options):
    with Checkpoints(folder, {"state": state}, solo(), when=every(1)) as saves:
        saves.load(step, **options)


def values_of(kind, value):
    array = np.full(1, float(value))
    return {"array": array, "dict": {"w": array}, "list": [array], "numbers": [value]}[kind]


@pytest.mark.parametrize("kind", ["array", "dict", "list", "numbers"])
def test_collecting_the_results_of_loads_warns_unless_they_are_new_objects(tmp_path, kind):
    def collected(state, **options):
        results = []
        for step in (1, 2):
            load(tmp_path, state, step, **options)
            results.append(state["params"])
        return results

    for step in (1, 2):
        save(tmp_path, step, state={"params": values_of(kind, step), "step": step})
    initial = values_of(kind, 0)
    results = collected({"params": initial, "step": 0}, in_place=False)
    assert [initial, *results] == [values_of(kind, step) for step in range(3)]
    for params in (initial, None):
        with pytest.warns(UserWarning, match="in_place=False"):
            collected({"params": params, "step": 0})


@pytest.mark.parametrize("kind", ["array", "dict", "list", "numbers"])
@pytest.mark.parametrize("others", [{}, {"step": 0}])
def test_dicts_of_two_folders_that_begin_with_one_object_get_their_own(tmp_path, kind, others):
    save(tmp_path / "last", state={"w": values_of(kind, 1), **others})
    save(tmp_path / "best", state={"w": values_of(kind, 2), "loss": 0})
    w = values_of(kind, 0)
    last = {"w": w, **others}
    best = {"w": w, "loss": 9}
    load(tmp_path / "last", last)
    is_flat = kind == "array" and not others
    keeps_arrays = is_flat or kind == "numbers"
    with nullcontext() if keeps_arrays else replaces("the earlier loaded parts['state']['w']"):
        load(tmp_path / "best", best)
    expected = (2 if is_flat else 1, 2, 2)
    assert [last["w"], best["w"], w] == [values_of(kind, value) for value in expected]
    save(tmp_path / "last", 2, state=last)


@pytest.mark.filterwarnings("ignore:load.. has replaced the earlier loaded")
@pytest.mark.parametrize("replaces", [False, True])
def test_two_dicts_of_a_model_that_is_trained_in_place_both_follow_it(tmp_path, replaces):
    params = values_of("dict", 0)
    dicts = {name: {"params": params, "step": 0} for name in ("best", "last")}
    for value, (name, state) in enumerate(dicts.items(), 1):
        save(tmp_path / name, state={"params": values_of("dict", value), "step": 1})
        load(tmp_path / name, state)
    save(tmp_path / "best", 2, state=dicts["best"])
    params["w"] = np.add(params["w"], 1, out=None if replaces else params["w"])
    with pytest.warns(UserWarning, match="saves the current values"):
        save(tmp_path / "best", 3, state=dicts["best"])
    for step, value in ((2, 1), (3, 3)):
        load(tmp_path / "best", dicts["best"], step)
        assert params["w"] == value


def test_a_flat_model_with_pretrained_weights_resumes_its_own_run(tmp_path):
    save(tmp_path / "pretrained", state={"w": np.ones(1)})
    save(tmp_path / "run", state={"w": np.full(1, 7.0), "epoch": 3})
    w = np.zeros(1)
    model = {"w": w}
    load(tmp_path / "pretrained", model)
    load(tmp_path / "run", {**model, "epoch": 0})
    assert model["w"] is w and w == 7


def test_a_nested_model_that_keeps_its_pretrained_weights_is_named(tmp_path):
    save(tmp_path / "pretrained", state={"layer": {"w": np.ones(1)}})
    save(tmp_path / "run", state={"layer": {"w": np.full(1, 7.0)}, "epoch": 3})
    model = {"layer": {"w": np.zeros(1)}}
    load(tmp_path / "pretrained", model)
    state = {**model, "epoch": 0}
    with replaces("the earlier loaded parts['state']['layer']['w']"):
        load(tmp_path / "run", state)


@pytest.mark.parametrize("saved", [{"w": np.ones(2, np.float32)}, {"w": np.ones(3)}, {}])
def test_an_array_that_does_not_fit_is_named_if_the_program_has_its_memory(tmp_path, saved):
    save(tmp_path, state={**saved, "step": 1})
    load(tmp_path, {"w": np.zeros(2), "step": 0})
    flat = np.zeros(5)
    with replaces("parts['state']['w'], but"):
        load(tmp_path, {"w": flat[:2], "step": 0})


def test_going_back_to_the_best_weights_after_training_keeps_them_shared(tmp_path):
    w = np.zeros(1)
    last = {"w": w, "step": 0}
    save(tmp_path / "last", state=last)
    save(tmp_path / "best", state={"w": np.full(1, 5.0), "loss": 0})
    load(tmp_path / "last", last)
    w += 1
    load(tmp_path / "best", {"w": w, "loss": 9})
    assert last["w"] is w and w == 5


@pytest.mark.parametrize("state_of", [np.asarray, np.copy])
def test_loading_one_part_leaves_the_array_of_another(tmp_path, state_of):
    save(tmp_path, best={"w": np.ones(1), "b": np.ones(2), "loss": 0})
    w = np.zeros(1)
    b = np.zeros(2)
    best = {"w": w, "b": b, "loss": 9}
    parts = {
        "model": SimpleNamespace(state_dict=partial(state_of, w), load_state_dict=None),
        "optimizer": SimpleNamespace(state_dict=lambda: b, load_state_dict=None, param_groups=[]),
        "best": best,
    }
    with (
        Checkpoints(tmp_path, parts, solo(), when=every(1)) as saves,
        replaces("parts['best']['w'],"),
    ):
        saves.load(parts=["best"])
    assert (w, best["w"], b[0]) == (0, 1, 1)


def test_a_slice_of_a_mapped_file_is_replaced_and_a_whole_one_is_filled(tmp_path):
    data = np.memmap(tmp_path / "data", float, "w+", shape=4)
    buffer = np.memmap(tmp_path / "buffer", float, "w+", shape=1)
    copied = data.copy()[:1]
    state = {"arrays": [data[:1], np.asarray(data)[2:][:1], buffer, copied]}
    saved = {"arrays": list(np.ones((4, 1)))}
    with replaces("parts['state']['arrays'][0], parts['state']['arrays'][1], but"):
        transfer(tmp_path / "run", {"state": saved}, {"state": state})
    assert state == saved and not data.any() and buffer == copied == 1


@pytest.mark.parametrize("order", ["C", "F"])
def test_loading_needs_two_copies_and_keeps_nothing_alive(tmp_path, order):
    state = {"w": np.ones((500, 1000), order=order), "step": 1}
    save(tmp_path, state=state)
    with Checkpoints(tmp_path, {"state": state}, solo(), when=every(1)) as saves:
        tracemalloc.start()
        saves.load()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    # One is read, and the other undoes a load that fails.
    assert peak < 2.2 * state["w"].nbytes
    array = weakref.ref(state["w"])
    del state, saves
    gc.collect(0)
    assert array() is None
