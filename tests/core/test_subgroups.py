"""Whatever gets the arena of a smaller group, and no ``comm``, never mixes it with other models."""

import numpy as np
import pytest

import localsgd
from localsgd import (
    Arena,
    Checkpoints,
    GradientStage,
    PeriodicModelAverager,
    PostLocalSGDOptimizer,
    average_parameters,
    every,
    optim,
    run_threads,
    solo,
)
from released import trainings

pytestmark = pytest.mark.main


def arena_of(comm, group):
    params = Arena({"w": np.full((2, 2), float(comm.rank))}, group, start="keep")
    params.grad.flat += comm.rank
    return params


@pytest.mark.parametrize("name", trainings.AVERAGERS)
def test_an_averager_of_all_refuses_before_the_first_step(name):
    """One of the two groups has a single worker."""

    def work(comm):
        params = arena_of(comm, comm.split(comm.rank % 2))
        training = PostLocalSGDOptimizer(optim.SGD(params, lr=1), trainings.AVERAGERS[name](None))
        with pytest.raises(ValueError, match=r"pass comm=params\.comm"):
            training.step()
        assert (params.flat == comm.rank).all()

    run_threads(trainings.RANKS, work, hosts=trainings.HOSTS)


@pytest.mark.parametrize("method", ["average_parameters", "flush", "mean_of", "begin"])
def test_so_does_each_of_its_methods(method):
    def work(comm):
        with pytest.raises(ValueError, match="2 of the 4 workers, but PeriodicModelAverager"):
            getattr(PeriodicModelAverager(4), method)(arena_of(comm, comm.split(comm.rank % 2)))

    run_threads(4, work)


def test_private_arenas_and_given_groups_are_averaged():
    def work(comm):
        fold = comm.split(comm.rank % 2)
        ends = []
        for group, given in ((solo(), None), (comm.split(0), None), (fold, comm), (fold, fold)):
            params = arena_of(comm, group)
            PeriodicModelAverager(4, comm=given).average_parameters(params)
            ends.append(params.flat[0])
        return ends

    assert run_threads(4, work) == [[1.5, 1.5, 1.5, 1], [1.5, 1.5, 1.5, 2]] * 2


def test_one_average_stays_among_the_workers_of_lists_and_gradients():
    def work(comm):
        params = arena_of(comm, comm.split(comm.rank % 2))
        private = arena_of(comm, solo())
        for each in ([params], params.grad, [private], private.grad):
            average_parameters(each)
        with pytest.raises(ValueError, match="say by comm="):
            average_parameters([params, arena_of(comm, comm)])
        return [each.flat[0] for each in (params, params.grad, private, private.grad)]

    assert run_threads(4, work) == [[1, 1, 1.5, 1.5], [2, 2, 1.5, 1.5]] * 2


def test_a_gradient_stage_and_a_list_of_optimizers_ask_for_the_group():
    def work(comm):
        params = arena_of(comm, comm.split(comm.rank % 2))
        averager = PeriodicModelAverager(4, 2, params.comm)
        sgd = optim.SGD(params, lr=1)
        with pytest.raises(ValueError, match="pass comm="):
            GradientStage().average([params], averager)
        with pytest.raises(ValueError, match="pass comm="):
            PostLocalSGDOptimizer(sgd, averager, gradients=GradientStage())
        both = [optim.SGD(Arena({"shared": np.zeros(1)}), lr=1), sgd]
        with pytest.raises(ValueError, match="say by comm="):
            localsgd.LocalSGD(both, 4)
        with pytest.raises(ValueError, match="say by comm="):
            localsgd.AutoSGD(both)

    run_threads(4, work)


def test_checkpoints_of_all_ranks_keep_the_models_apart_or_ask_for_the_group(tmp_path):
    def work(comm):
        params = arena_of(comm, comm.split(comm.rank % 2))
        with pytest.raises(ValueError, match="Checkpoints was made without comm="):
            Checkpoints(tmp_path / f"fold-{comm.rank % 2}", {"params": params}, when=every(1))
        with Checkpoints(tmp_path / "all", {"params": params}, when=every(1)) as saves:
            if comm.size == 4:
                saves.save(1)
                assert saves.load() == 1
            else:
                with pytest.raises(ValueError, match="Checkpoints was made without comm="):
                    saves.load()
        assert (params.flat == comm.rank).all()

    run_threads(4, work)
    run_threads(3, work)


@pytest.mark.parametrize("color", [lambda rank: rank // 2, lambda rank: rank], ids=["host", "rank"])
def test_the_arena_of_one_host_or_rank_is_not_averaged_with_other_models(color):
    def work(comm):
        params = arena_of(comm, comm.split(color(comm.rank)))
        with pytest.raises(ValueError, match="made without comm="):
            localsgd.HierarchicalModelAverager({2: "host", 4: "world"}).flush(params)
        with pytest.raises(ValueError, match="the arenas belong to different workers"):
            average_parameters([params, Arena(np.zeros(1))])
        assert (params.flat == comm.rank).all()

    run_threads(4, work, hosts="2+2")
