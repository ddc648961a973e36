"""A checkpoint has the arrays that are trained, or the job is refused in its first steps."""

from copy import deepcopy
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import load_file

from localsgd import (
    Arena,
    Checkpoints,
    DecoupledDiLoCo,
    DiLoCo,
    LocalSGD,
    PeriodicModelAverager,
    PostLocalSGDOptimizer,
    every,
    optim,
    run_threads,
    solo,
)

pytestmark = pytest.mark.main


def saved_arrays(folder):
    return sorted(load_file(max(folder.glob("step-*/rank-00000.safetensors"))))


PARTS = {
    "training": lambda params, training: {"training": training},
    "a view of one": lambda params, training: {"training": training, "w": {"w": params["w"][:1]}},
    "a copy": lambda params, training: {"initial": params.copy(), "training": training},
    "separate": lambda params, training: {"optim": training.optim, "averager": training.averager},
}


@pytest.mark.parametrize("method", [LocalSGD, DiLoCo])
@pytest.mark.parametrize("name", PARTS)
def test_a_training_saves_the_arena_that_no_other_part_has(tmp_path, name, method):
    def job(comm, folder, steps):
        params = Arena({"w": np.zeros(3), "b": np.zeros(2)}, comm)
        training = method(optim.SGD(params, lr=0.05, momentum=0.5), period=4)
        with Checkpoints(folder, PARTS[name](params, training), comm, when=every(6)) as saves:
            saves.load()
            while training.steps < steps:
                params.grad.flat += params.flat - 1 - comm.rank
                training.step()
                saves.after(training.steps)
        return params.flat.tolist()

    run_threads(2, job, tmp_path / "stopped", 7)
    assert run_threads(2, job, tmp_path / "stopped", 11) == run_threads(2, job, tmp_path / "a", 11)


@pytest.mark.parametrize(
    "part_of", [lambda it: it, lambda it: [it], dict, lambda it: {"flat": it.flat, "step": 0}]
)
def test_an_arena_is_saved_only_once(tmp_path, part_of):
    params = Arena({"w": np.zeros(3)}, solo())
    parts = {"training": LocalSGD(optim.SGD(params, lr=1), 4), "params": part_of(params)}
    with Checkpoints(tmp_path, parts, solo(), when=every(1)) as saves:
        saves.save(1)
    assert [name.split("/")[1] for name in saved_arrays(tmp_path)] == ["params"]


def test_layers_that_are_added_frozen_and_thawed_are_saved(tmp_path):
    def job(steps):
        body = Arena({"w": np.zeros(1), "frozen": np.zeros(1)}, solo())
        head = Arena({"head": np.zeros(1)}, body.comm)
        training = LocalSGD(optim.SGD(body.subset(["w"]), lr=1), 4)
        saves = Checkpoints(tmp_path, {"training": training}, solo(), when=every(3))
        training.add_param_group({"params": head})
        with saves:
            for step in range((saves.load() or 0) + 1, steps + 1):
                body["frozen"] += step == 2
                body.grad["w"] -= 1
                head.grad["head"] -= 2
                training.step()
                saves.after(step)
        return [*body.flat, *head.flat]

    job(3)
    assert job(5) == [5, 1, 10]


def test_an_asynchronous_training_saves_its_arena(tmp_path):
    def job(comm):
        params = Arena({"a": np.zeros(2), "b": np.zeros(2)}, comm)
        training = DecoupledDiLoCo(optim.SGD(params, lr=0.1), 2, 2, staleness=10**9)
        with training, Checkpoints(tmp_path, {"training": training}, comm, when=every(99)) as saves:
            if saves.load() is None:
                for _ in range(4):
                    params.grad.flat[:] = 1
                    training.step()
                saves.save(4)
            return params.flat.tolist()

    first = run_threads(2, job)
    assert first[0][0] < 0 and run_threads(2, job) == first


@pytest.mark.filterwarnings("ignore:the checkpoint was saved by")
def test_the_arena_of_a_training_gets_the_mean_on_other_ranks(tmp_path):
    def job(comm):
        params = Arena({"w": np.zeros(1)}, comm)
        training = LocalSGD(optim.SGD(params, lr=1), period=4)
        with Checkpoints(tmp_path, {"training": training}, comm, when=every(1)) as saves:
            if saves.load() is None:
                params.grad["w"] -= 2 * comm.rank
                training.step()
                saves.after(1)
        return params["w"].item()

    run_threads(2, job)
    assert run_threads(3, job) == [1, 1, 1]


def test_a_checkpoint_from_before_trainings_saved_their_arenas_loads_with_a_warning(tmp_path):
    training = LocalSGD(optim.SGD(Arena({"w": np.zeros(1)}, solo()), lr=1), 4)
    training.step()
    as_before = SimpleNamespace(state_dict=training.state_dict, load_state_dict=None)
    with Checkpoints(tmp_path, {"training": as_before}, solo(), when=every(1)) as saves:
        saves.save(1)
    saves = Checkpoints(tmp_path, {"training": training}, solo(), when=every(1))
    with saves, pytest.warns(UserWarning, match="no parameters for 'training'"):
        assert saves.load() == 1


class Descent:
    """Replaces its weights in each step."""

    def __init__(self):
        self.w = np.zeros(3)

    @property
    def param_groups(self):
        return [{"params": [self.w]}]

    def step(self):
        self.w = self.w + 1


@pytest.mark.parametrize("has_dict", [False, True])
def test_a_training_saves_the_arrays_of_the_programs_optimizer(tmp_path, has_dict):
    def job(steps):
        model = Descent()
        training = PostLocalSGDOptimizer(model, PeriodicModelAverager(2, comm=solo()))
        parts = {"training": training, **({"model": {"w": model.w}} if has_dict else {})}
        with Checkpoints(tmp_path, parts, solo(), when=every(5)) as saves:
            saves.load()
            while training.steps < steps:
                training.step()
                saves.after(training.steps)
        return model.w.tolist()

    job(5)
    assert job(7) == [7, 7, 7]


def loop(folder, parts, step_of, steps=12):
    """Returns the step after which it has ended, and the error."""
    averager = PeriodicModelAverager(4, comm=solo())
    with Checkpoints(folder, {**parts, "averager": averager}, solo(), when=every(5)) as saves:
        saves.load()
        try:
            while averager.step < steps:
                step_of(averager.average_parameters, averager.step + 1)
                saves.after(averager.step)
        except ValueError as error:
            return averager.step, str(error)
    return averager.step, ""


@pytest.mark.parametrize("passed", [list, iter, lambda arrays: dict(enumerate(arrays)).values()])
@pytest.mark.parametrize("beside", ["nothing", "momentum", "history", "object"])
@pytest.mark.parametrize(("first", "refused"), [(1, 2), (7, 10)])
def test_a_dict_that_keeps_an_earlier_array_is_refused(tmp_path, beside, passed, first, refused):
    w = np.zeros(3)
    state = {"w": w, "momentum": np.zeros(3), "history": []}
    parts = {"state": state}
    if beside == "object":
        parts["rate"] = SimpleNamespace(state_dict=lambda: {"lr": 0.5}, load_state_dict=None)

    def step_of(average, step):
        nonlocal w
        state["momentum"] += 0.3 * (beside == "momentum")
        state["history"] += [0.1, 0.2, 0.3] * (beside == "history")
        w = np.add(w, 1, out=w if step < first else None)
        average(passed([w]))

    step, error = loop(tmp_path, parts, step_of)
    assert step == refused and "parts['state']['w'] is still an earlier array" in error
    assert len(list(tmp_path.glob("step-*"))) == (first > 5)


@pytest.mark.parametrize("make", [dict, lambda arrays: Arena(arrays, solo())])
def test_an_averaged_array_that_no_part_has_is_refused(tmp_path, make):
    params = make({"w": np.zeros(3), "b": np.zeros(2)})

    def step_of(average, step):
        params["w"] += 1
        params["b"] += 2
        average(params)

    step, error = loop(tmp_path, {"model": {"w": params["w"]}}, step_of)
    assert step == 2 and "none has params['b'] of shape (2,)" in error


FORMS = {
    "same": lambda w, b: {"w": w, "b": b},
    "copies": lambda w, b: {"w": w.copy(), "b": b.copy()},
    "float16": lambda w, b: {"w": w.astype(np.float16), "b": b},
    "vector": lambda w, b: {"all": np.concatenate([w.ravel(), b])},
    "transposed": lambda w, b: {"w": w.T.copy(), "b": b},
    "numbers": lambda w, b: {"w": w.tolist(), "b": b.tolist()},
}


@pytest.mark.parametrize("in_object", [False, True])
@pytest.mark.parametrize("form", FORMS)
def test_a_model_in_any_form_is_accepted_beside_its_initial_weights(tmp_path, form, in_object):
    model = SimpleNamespace(w=np.arange(4.0).reshape(2, 2) / 7, b=np.zeros(2))
    state = {"step": 0}
    saved = SimpleNamespace(state_dict=lambda: FORMS[form](model.w, model.b), load_state_dict=None)
    parts = {"model": saved if in_object else state, "initial": {"w": model.w, "b": model.b}}

    def step_of(average, step):
        model.w = model.w + 0.1
        model.b = model.b - 0.3
        average([model.w, model.b])
        state.update(FORMS[form](model.w, model.b))

    assert loop(tmp_path, parts, step_of) == (12, "")


@pytest.mark.parametrize("way", ["frozen", "thawed", "no rate", "projected", "flattened", "views"])
def test_programs_that_resemble_a_lost_array_are_accepted(tmp_path, way):
    buffer = np.zeros(6)
    params = {"w": buffer[:3], "late": buffer[3:]}
    frozen = np.ones(3)
    parts = {"model": {"all": buffer} if way == "views" else params, "first": {"w": np.zeros(3)}}

    def step_of(average, step):
        if way == "views":
            params["w"] += 1
        else:
            params["w"] = params["w"] + (way != "no rate")
        params["late"] += way == "thawed" and 4 < step < 9
        if way == "flattened":
            average(flat := np.concatenate([*params.values()]))
            params["w"], params["late"] = map(np.copy, np.split(flat, 2))
        else:
            # The frozen layer is in no part, since the program has it from elsewhere.
            average([*params.values(), frozen])
        if way == "projected":
            params["w"] = 0.9 * params["w"]

    assert loop(tmp_path, parts, step_of) == (12, "")


def test_an_averager_of_arenas_is_left_as_it_was_once_all_checkpoints_are_closed(tmp_path):
    averager = PeriodicModelAverager(4, comm=solo())
    params = Arena({"w": np.zeros(1)}, solo())
    parts = {"params": params, "averager": averager}
    first, second = (Checkpoints(tmp_path / it, parts, solo(), when=every(1)) for it in "ab")
    first.close()
    averager.average_parameters(params)
    copied = deepcopy(averager)
    copied.average_parameters(params)
    assert (averager.step, copied.step) == (1, 2)
    second.close()
    assert "average_parameters" not in vars(averager)


@pytest.mark.parametrize("way", ["dict", "copy", "object", "training", "saved again"])
def test_averaged_arrays_get_the_mean_on_fewer_ranks_whichever_part_has_them(tmp_path, way):
    def job(comm):
        model = Descent()
        model.step = lambda: np.add(model.w, comm.rank, out=model.w)
        averager = PeriodicModelAverager(16, comm=comm)
        state = {"w": model.w, "seen": np.full(3, 10.0 + comm.rank), "step": 0}
        parts = {"state": state, "averager": averager}
        if way == "object":
            parts["state"] = SimpleNamespace(state_dict=state.copy, load_state_dict=state.update)
        if way == "training":
            parts["averager"] = PostLocalSGDOptimizer(model, averager)
        with Checkpoints(tmp_path, parts, comm, when=every(1)) as saves:
            if saves.load() is None:
                model.step()
                averager.average_parameters([model.w])
                state["w"] = model.w.copy() if way == "copy" else model.w
                saves.after(1)
            elif comm.size == 4:
                saves.save(2)
        return state["w"][0], state["seen"][0]

    for _ in range(1 + (way == "saved again")):
        run_threads(4, job)
    with pytest.warns(UserWarning, match="Floats in 'state' get the mean"):
        assert run_threads(2, job) == [(1.5, 10), (1.5, 11)]
