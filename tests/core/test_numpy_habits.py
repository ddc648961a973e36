"""Arenas and state dicts work with what users of numpy do, or say what to do instead."""

import copy
import io
import pickle

import numpy as np
import pytest

from localsgd import (
    Arena,
    Checkpoints,
    HierarchicalModelAverager,
    MismatchError,
    OverlappedAverager,
    PeriodicModelAverager,
    PostLocalSGDOptimizer,
    every,
    optim,
    run_threads,
    solo,
)
from released import trainings
from released.continuing import require_same

pytestmark = pytest.mark.main


def reloaded(save, *values, **named):
    file = io.BytesIO()
    save(file, *values, **named)
    file.seek(0)
    return np.load(file, allow_pickle=True)


@pytest.fixture
def params():
    return Arena({"w": np.full(2, 1.5), "b": np.zeros(1)}, solo())


def test_an_arena_is_saved_and_copied_like_a_dict(params):
    copies = [
        reloaded(np.save, params).item(),
        reloaded(np.savez, params=params)["params"].item(),
        reloaded(np.savez, **params),
        np.copy(params).item(),
        params.copy(),
    ]
    params.flat += 1
    for each in copies:
        assert {name: each[name].tolist() for name in each} == {"w": [1.5, 1.5], "b": [0]}


def test_a_copy_that_would_pass_for_an_arena_is_refused(params):
    for function in (copy.copy, copy.deepcopy, pickle.dumps, lambda it: reloaded(np.save, [it])):
        with pytest.raises(TypeError, match=r"arrays\.copy\(\)"):
            function(params)


def test_the_flat_buffer_changes_in_place(params):
    view = params["w"]
    params.grad.flat += 1
    params.flat -= 0.5 * params.grad.flat
    params.flat = 2 * params.flat
    with pytest.raises(ValueError, match=r"must have shape \(3,\)"):
        params.flat = np.zeros(2)
    with pytest.raises(TypeError):
        params -= params.grad.flat
    assert view.tolist() == [2, 2]


@pytest.mark.parametrize("name", ["everyday", "with Adam", "DiLoCo", "SCAFFOLD", "AutoSGD, mixing"])
def test_states_continue_bit_for_bit_after_savez(name):
    def work(comm):
        first, second = trainings.begin(name, comm), trainings.begin(name, comm)
        trainings.train_to_save(first)
        second.load({key: reloaded(np.savez, **state) for key, state in first.state().items()})
        if name != "AutoSGD, mixing":
            for part in (second.training.optim, second.training.averager):
                part.load_state_dict(reloaded(np.savez, **part.state_dict()))
                part.load_state_dict(reloaded(np.save, part.state_dict()))
        require_same("", name, trainings.train_to_end(second), trainings.train_to_end(first))

    run_threads(trainings.RANKS, work, hosts=trainings.HOSTS)


@pytest.mark.filterwarnings("ignore:the checkpoint was saved by")
@pytest.mark.filterwarnings("ignore:Loaded state was saved with schedule")
def test_a_job_resumes_at_its_step_with_other_levels(tmp_path):
    def work(comm, levels):
        params = Arena({"w": np.zeros(1)})
        averager = HierarchicalModelAverager(levels) if levels else PeriodicModelAverager(4)
        training = PostLocalSGDOptimizer(optim.SGD(params, lr=0.1), averager)
        with Checkpoints(tmp_path, {"params": params, "sgd": training}, when=every(6)) as saves:
            saves.load()
            for _ in range(6):
                training.step()
                saves.after(training.steps)
        return training.steps

    jobs = [(4, {2: 2, 8: 4}), (2, {2: 2}), (2, {2: 1, 4: 2}), (2, None)]
    assert [run_threads(size, work, levels)[0] for size, levels in jobs] == [6, 12, 18, 24]


def test_errors_name_what_is_missing(params):
    members = "state step zero_grad add_param_group state_dict load_state_dict"
    own = type("Own", (), dict.fromkeys(members.split(), print))()
    averager = PeriodicModelAverager(4, comm=params.comm)
    with pytest.raises(TypeError, match=r"got a Own without arenas, param_groups\. "):
        PostLocalSGDOptimizer(own, averager)
    with pytest.raises(TypeError, match="which takes plain arrays") as error:
        OverlappedAverager(4, 1, comm=params.comm).average_parameters([np.ones(900)] * 50)
    assert len(str(error.value)) < 400


def test_a_load_on_one_rank_is_named():
    def work(comm):
        sgd = optim.SGD(Arena({"w": np.zeros(1)}), lr=0.1)
        training = PostLocalSGDOptimizer(sgd, PeriodicModelAverager(4))
        if comm.rank == 0:
            training.load_state_dict(training.state_dict())
        training.step()

    with pytest.raises(MismatchError, match=r"load_state_dict\(\), which all ranks must call"):
        run_threads(2, work)
