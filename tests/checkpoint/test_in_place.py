"""A dict of arrays, lists and numbers is loaded into the objects that the program refers to."""

import gc
import re
import tracemalloc
import weakref
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from localsgd import Arena, Checkpoints, every, run_threads, solo
from localsgd.operations.checkpoint.trees import arrays_in

pytestmark = pytest.mark.main


def transfer(folder, saved, current):
    with Checkpoints(folder, saved, solo(), when=every(1)) as saves:
        saves.save(1)
    with Checkpoints(folder, current, solo(), when=every(1)) as saves:
        assert saves.load() == 1


def refuses(words):
    return pytest.raises(ValueError, match=re.escape(words))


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


def resumed(folder, build, train, stops=(10, 20, 30)):
    """What the last of several jobs has, each of which builds its parts and continues."""
    for stop in stops:
        parts, *kept = build()
        with Checkpoints(folder, parts, solo(), when=every(10)) as saves:
            for step in range((saves.load() or 0) + 1, stop + 1):
                train(parts, step, *kept)
                saves.after(step)
    return parts, *kept


@pytest.mark.parametrize("best_step", [3, 10])
@pytest.mark.parametrize("order", [("best", "w"), ("w", "best")])
def test_an_array_of_the_program_in_two_entries_is_refused_unchanged(tmp_path, order, best_step):
    """At step 10, the two are saved with equal values."""
    w = np.zeros(2)

    def build():
        w[:] = 0
        return [{"state": {**dict.fromkeys(order, w), "step": 0}}]

    def train(parts, step):
        w[:] += 1
        if step == best_step:
            parts["state"]["best"] = w.copy()

    with refuses("begin the one that you do not train with a copy"):
        resumed(tmp_path, build, train)
    assert not w.any()


@pytest.mark.parametrize("others", [{}, {"step": 0}])
def test_a_moving_average_that_begins_with_the_arrays_of_the_model_gets_its_own(tmp_path, others):
    def build():
        params = {"w": np.zeros(2)}
        return [{"params": params, "average": {**params, **others}}]

    def train(parts, step):
        parts["params"]["w"] += 1
        parts["average"]["w"] = (parts["average"]["w"] + parts["params"]["w"]) / 2

    (whole,) = resumed(tmp_path / "whole", build, train, [30])
    (parts,) = resumed(tmp_path / "parts", build, train)
    assert parts["params"]["w"][0] == 30 and parts["average"]["w"][0] == whole["average"]["w"][0]


@pytest.mark.parametrize("best_of", [dict, lambda params: {"params": params, "loss": 9}])
def test_an_arena_keeps_its_memory_from_the_best_weights_that_begin_with_it(tmp_path, best_of):
    def build():
        params = Arena({"w": np.zeros(2)}, solo())
        return {"best": best_of(params), "params": params}, params["w"]

    def train(parts, step, w):
        w += 1
        if step == 3:
            parts["best"].update(best_of(parts["params"].copy()))

    parts, w = resumed(tmp_path, build, train)
    assert (w[0], parts["best"].get("params", parts["best"])["w"][0]) == (30, 3)


def model_of(w):
    return SimpleNamespace(state_dict=lambda: w, load_state_dict=partial(np.copyto, w))


LOOK_ALIKES = {
    "tied weights": lambda w: {"model": {"embedding": w, "head": w}},
    "tied and transposed": lambda w: {"state": {"encoder": w, "decoder": w.T, "step": 0}},
    "views of a buffer": lambda w: {"views": {"a": w[0], "b": w[1], "step": 0}, "all": {"w": w}},
    "columns": lambda w: {"state": {"a": w[:, 0], "b": w[:, 1], "step": 0}},
    "initial weights": lambda w: {"state": {"w": w, "initial": w.copy(), "step": 0}},
    "one dict twice": lambda w: {"model": (model := {"w": w}), "state": {"model": model, "n": 0}},
    "one list twice": lambda w: {"state": {"a": (layers := [w]), "b": layers, "step": 0}},
    "an object and its array": lambda w: {"model": model_of(w), "state": {"w": w, "step": 0}},
    "an object with a row": lambda w: {"row": model_of(w[0]), "state": {"w": w, "step": 0}},
    "a read-only view": lambda w: {
        "state": {"w": w, "seen": np.broadcast_to(w, (1, 2, 2)), "n": 0}
    },
}


@pytest.mark.parametrize("name", LOOK_ALIKES)
def test_entries_that_always_share_their_memory_resume_and_stay_tied(tmp_path, name):
    def build():
        w = np.arange(4.0).reshape(2, 2).copy()
        parts = LOOK_ALIKES[name](w)
        return parts, w, arrays_in(parts)

    def train(parts, step, w, arrays):
        w += 1

    parts, w, arrays = resumed(tmp_path, build, train)
    assert w.tolist() == [[30, 31], [32, 33]]
    now = arrays_in(parts)
    assert all(now[path] is array for path, array in arrays.items() if array.flags.writeable)


@pytest.mark.parametrize(
    "first", [np.zeros(0), np.zeros(1), np.zeros(3, int), np.broadcast_to(0.0, 1), None]
)
def test_a_history_that_grows_gets_a_new_array(tmp_path, first):
    def build():
        is_plain = first is not None and first.flags.carray and first.size and first.dtype == float
        return [{"log": {"losses": first.copy() if is_plain else first, "step": 0}}]

    def train(parts, step):
        parts["log"]["losses"] = np.arange(float(step))

    (parts,) = resumed(tmp_path, build, train, [10, 10])
    assert parts["log"]["losses"].tolist() == [*range(10)]


def test_garbage_that_refers_to_an_array_does_not_stop_a_load(tmp_path):
    save(tmp_path, state={"w": np.ones(3), "step": 1})
    state = {"w": np.zeros(2), "step": 0}
    with Checkpoints(tmp_path, {"state": state}, solo(), when=every(1)) as saves:
        garbage = [state["w"]]
        garbage.append(garbage)
        gc.collect()
        del garbage
        saves.load()
    assert state["w"].tolist() == [1, 1, 1]


def test_lists_that_start_as_one_get_their_own_values(tmp_path):
    losses = []
    state = {"train": losses, "test": losses}
    transfer(tmp_path, {"state": {"train": [5], "test": [6]}}, {"state": state})
    assert state == {"train": [5], "test": [6]} and losses == [5]


@pytest.mark.parametrize("order", [("model", "log"), ("log", "model")])
def test_an_array_that_an_object_loads_too_is_refused_unchanged(tmp_path, order):
    def parts(w, best):
        model = SimpleNamespace(state_dict=w.copy, load_state_dict=partial(np.copyto, w))
        by_name = {"model": model, "log": {"best": best, "step": 0}}
        return {name: by_name[name] for name in order}

    w = np.zeros(1)
    current = parts(w, w)
    with refuses("parts['log']['best'] and parts['model'] share an array"):
        transfer(tmp_path, parts(np.full(1, 2.0), np.ones(1)), current)
    assert w == 0 and current["log"]["best"] is w


def test_an_object_that_begins_with_the_array_may_take_another_one(tmp_path):
    def parts(w, average):
        kept = {"average": average}
        tracker = SimpleNamespace(state_dict=kept.copy, load_state_dict=kept.update)
        return {"model": {"w": w}, "tracker": tracker}

    w = np.zeros(1)
    current = parts(w, w)
    transfer(tmp_path, parts(np.full(1, 2.0), np.ones(1)), current)
    assert (w, current["tracker"].state_dict()["average"]) == (2, 1)


def test_all_ranks_refuse_if_one_must(tmp_path):
    def work(comm):
        w = np.zeros(1)
        state = {"w": w, "best": w.copy(), "step": 0}
        with Checkpoints(tmp_path, {"state": state}, comm, when=every(1)) as saves:
            w += 1
            saves.save(1)
            w += 1
            if comm.rank == 1:
                state["best"] = w
            with refuses("with a copy"):
                saves.load()
        return w.item()

    assert run_threads(2, work) == [2, 2]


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
def test_collecting_the_results_of_loads_works_with_new_objects(tmp_path, kind):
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


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize("kind", ["array", "dict", "list"])
@pytest.mark.parametrize("others", [{}, {"step": 0}])
def test_a_run_does_not_go_on_with_the_weights_of_another_folder(tmp_path, kind, others, is_open):
    save(tmp_path / "last", 10, state={"w": values_of(kind, 10), **others})
    save(tmp_path / "best", 4, state={"w": values_of(kind, 4), "loss": 0})
    last = {"w": values_of(kind, 0), **others}
    best = {"w": last["w"], "loss": 9}
    with ExitStack() as stack:
        for name, state in (("last", last), ("best", best)):
            saves = Checkpoints(tmp_path / name, {"state": state}, solo(), when=every(100))
            stack.enter_context(saves).load()
            if not is_open:
                stack.close()
        saves = stack.enter_context(
            Checkpoints(tmp_path / "last", {"state": last}, solo(), when=every(100))
        )
        for call in (saves.after, saves.save):
            with refuses("overwritten by parts['state']['w']"):
                call(11)
        saves.load()
        saves.after(11)
    assert last["w"] == values_of(kind, 10)


def test_the_best_weights_keep_their_values_when_the_model_is_resumed_later(tmp_path):
    save(tmp_path / "last", 10, state={"w": np.full(1, 10.0)})
    save(tmp_path / "best", 4, state={"w": np.full(1, 4.0), "loss": 0})
    model = {"w": np.zeros(1)}
    best = {**model, "loss": 9}
    load(tmp_path / "best", best)
    load(tmp_path / "last", model)
    save(tmp_path / "last", 11, state=model)
    assert (model["w"], best["w"]) == (10, 4)


@pytest.mark.parametrize("kind", ["array", "dict", "list"])
@pytest.mark.parametrize("way", ["same dict", "alias", "nested", "with numbers", "still open"])
def test_pretrained_weights_are_replaced_by_those_of_the_resumed_run(tmp_path, kind, way):
    def state_of(model):
        return {"same dict": model, "nested": {"model": model, "epoch": 0}}.get(
            way, {**model, "epoch": 0}
        )

    numbers = {"epoch": 90} if way == "with numbers" else {}
    save(tmp_path / "pretrained", 900, state={"w": values_of(kind, 1), **numbers})
    save(tmp_path / "run", state=state_of({"w": values_of(kind, 7)}))
    w = values_of(kind, 0)
    model = {"w": w}
    first = {**model, **numbers} if numbers else model
    pretrained = Checkpoints(tmp_path / "pretrained", {"state": first}, solo(), when=every(1))
    pretrained.load()
    if way != "still open":
        pretrained.close()
    state = state_of(model)
    load(tmp_path / "run", state)
    save(tmp_path / "run", 2, state=state)
    pretrained.close()
    assert model["w"] is w and w == values_of(kind, 7)


@pytest.mark.parametrize("make", [dict, partial(Arena, comm=solo())])
def test_two_folders_of_one_model_both_go_on_from_the_later_step(tmp_path, make):
    params = make(values_of("dict", 0))
    dicts = {name: {"params": params, "step": 0} for name in ("best", "last")}
    for step, (name, state) in enumerate(dicts.items(), 1):
        save(tmp_path / name, step, state={"params": values_of("dict", step), "step": step})
        load(tmp_path / name, state)
    for name, state in dicts.items():
        save(tmp_path / name, 3, state=state)
        assert state["params"] is params and params["w"] == 2


def test_a_run_may_continue_from_its_best_weights_in_the_same_dict(tmp_path):
    save(tmp_path / "last", 10, state={"w": np.full(1, 10.0)})
    save(tmp_path / "best", 4, state={"w": np.full(1, 4.0)})
    model = {"w": np.zeros(1)}
    load(tmp_path / "last", model)
    load(tmp_path / "best", model)
    save(tmp_path / "last", 11, state=model)
    assert model["w"] == 4


@pytest.mark.parametrize("saved", [{"w": np.ones(2, np.float32)}, {"w": np.ones(3)}, {}])
def test_an_array_that_does_not_fit_is_refused_if_the_program_has_its_memory(tmp_path, saved):
    save(tmp_path, state={**saved, "step": 1})
    load(tmp_path, {"w": np.zeros(2), "step": 0})
    flat = np.zeros(5)
    state = {"w": flat[:2], "step": 0}
    with refuses("the array of parts['state']['w'], which cannot be filled"):
        load(tmp_path, state)
    assert state["step"] == 0 and state["w"].base is flat
    load(tmp_path, state, in_place=False)
    assert state["step"] == 1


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
def test_loading_one_part_never_changes_the_array_of_another(tmp_path, state_of):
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
        refuses("parts['best']['w']"),
    ):
        saves.load(parts=["best"])
    assert (w, b[0], best["loss"]) == (0, 0, 9)
    best["w"] = w.copy()
    with Checkpoints(tmp_path, parts, solo(), when=every(1)) as saves:
        saves.load(parts=["best"])
    assert (w, best["w"], b[0]) == (0, 1, 1)


def test_a_slice_of_a_mapped_file_is_refused_and_a_whole_one_is_filled(tmp_path):
    data = np.memmap(tmp_path / "data", float, "w+", shape=4)
    buffer = np.memmap(tmp_path / "buffer", float, "w+", shape=1)
    copied = data.copy()[:1]
    save(tmp_path / "run", state={"arrays": list(np.ones((2, 1)))})
    for piece in (data[:1], np.asarray(data)[2:][:1]):
        with refuses("a slice of a mapped file"):
            load(tmp_path / "run", {"arrays": [piece, buffer]})
    load(tmp_path / "run", {"arrays": [copied, buffer]})
    assert not data.any() and buffer == copied == 1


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
