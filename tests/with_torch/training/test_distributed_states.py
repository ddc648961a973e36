"""``torch.distributed.checkpoint`` saves one worker's model, and each rank's outer state."""

import os
import tempfile
import warnings
from copy import deepcopy
from functools import partial
from itertools import product
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from localsgd import codecs, every
from localsgd.torch import AutoSGD, Checkpoints, DiLoCo, SlowMo, world
from released.distributed import STEPS, begin, train
from support.torch_ranks import run_ranks

LOCAL_AUTO = partial(AutoSGD, settings={0: {"period": 8, "outer_momentum": 0.5}})


def resume(rank, folder, name, way):
    """The weights without a break and with one, and whether the rank was warned."""
    key = f"optimizer {rank}" if way == "own key" else "optimizer"
    place = {"checkpoint_id": folder}
    if way == "own folder":
        place = {"checkpoint_id": f"{folder}/{rank}", "no_dist": True}

    def named(model, optimizer, sampler):
        return {f"model {rank}": model, key: optimizer, "sampler": sampler}

    first = begin(name)
    second = begin(name)
    train(**first)
    if way != "own folder":
        train(**second)
        train(**second)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        dcp.save(named(**first), **place)
        dcp.load(named(**second), **place)
        train(**first)
        train(**second)
    was_warned = any("these restart" in str(each.message) for each in caught)
    return first["model"].weight.tolist(), second["model"].weight.tolist(), was_warned


def on_rank(rank, name, way):
    with tempfile.TemporaryDirectory() as own:
        folders = [own]
        dist.broadcast_object_list(folders)
        return resume(rank, *folders, name, way)


@pytest.mark.parametrize(
    ("name", "way"),
    [*product(["DiLoCo", "rounds"], ["shared key", "own key"]), ("DiLoCo", "own folder")],
)
def test_each_rank_gets_its_own_outer_state_and_continues_bit_for_bit(name, way):
    for unbroken, resumed, was_warned in run_ranks(2, on_rank, name, way):
        assert resumed == unbroken and not was_warned


@pytest.mark.parametrize("method", [partial(DiLoCo, period=8), LOCAL_AUTO], ids=["DiLoCo", "auto"])
def test_between_rounds_it_saves_the_model_of_rank_0_and_all_outer_states(method):
    def new_training():
        model = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(4)))
        optimizer = method(torch.optim.SGD(model.parameters(), 0.1), model=model)
        return {"model": model, "optimizer": optimizer}

    def take_steps(rank, steps, model, optimizer):
        for _ in range(steps):
            optimizer.zero_grad()
            model(torch.full((8,), 1.0 + rank)).tanh().sum().backward()
            optimizer.step()
        return [param.tolist() for param in model.parameters()]

    @patch.dict(os.environ, LOCALSGD_HOSTS="1+1")
    def body(rank):
        saved, resumed = new_training(), new_training()
        own = take_steps(rank, 11, **saved)
        with tempfile.TemporaryDirectory() as own_folder:
            folders = [own_folder]
            dist.broadcast_object_list(folders)
            dcp.save(saved, checkpoint_id=folders[0])
            dcp.load(resumed, checkpoint_id=folders[0])
            dist.barrier()
        loaded = take_steps(rank, 0, **resumed)
        # Otherwise these weights would restart the outer momentum.
        saved["optimizer"]._writes.reset()
        for param, values in zip(saved["model"].parameters(), loaded, strict=True):
            param.data.copy_(torch.tensor(values))
        return own, loaded, take_steps(rank, 8, **saved) == take_steps(rank, 8, **resumed)

    (of_first, *results), (of_second, *of_other) = run_ranks(2, body)
    assert results == of_other == [of_first, True]
    assert all(first != second for first, second in zip(of_first, of_second, strict=True))


def resume_with_other_state(rank, folder, way):
    """The weights with the optimizer's checkpoint and with only its step, and the warnings."""
    key = f"optimizer {rank}" if way.startswith("own key") else "optimizer"
    saved = begin("DiLoCo")
    train(**saved)
    planner = dcp.DefaultSavePlanner(dedup_save_to_lowest_rank=True)
    dcp.save({key: saved["optimizer"]}, checkpoint_id=folder, planner=planner)
    weights = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for loads in (rank == 0 or "one rank" not in way, False):
            resumed = begin("DiLoCo")
            inner = torch.optim.SGD(resumed["model"].parameters(), 0.125)
            if "compression" in way:
                resumed["optimizer"] = DiLoCo(inner, 4, compress=codecs.Int8())
            elif "SlowMo" in way:
                resumed["optimizer"] = SlowMo(inner, 4)
            dcp.load({key: resumed["optimizer"]} if loads else {}, checkpoint_id=folder)
            if not loads:
                resumed["optimizer"].load_state_dict({**inner.state_dict(), "step": STEPS})
            train(**resumed)
            weights.append(resumed["model"].weight.tolist())
    return *weights, sum("these restart" in str(each.message) for each in caught)


@pytest.mark.parametrize(
    "way", ["compression", "own key, compression", "own key, SlowMo", "own key, one rank"]
)
def test_outer_state_restarts_if_it_does_not_fit_or_only_some_ranks_have_it(way):
    @patch.dict(os.environ, LOCALSGD_HOSTS="1+1")
    def body(rank):
        with tempfile.TemporaryDirectory() as own:
            folders = [own]
            dist.broadcast_object_list(folders)
            return resume_with_other_state(rank, *folders, way)

    (resumed, restarted, warned), (of_second, *_) = run_ranks(2, body)
    assert resumed == restarted == of_second and warned == 1


def saved_again(rank, folder, has_stepped):
    """Converts the state of rank 0; returns the weights of the job, and of one that resumes it."""

    saved = begin("DiLoCo")
    converted = begin("DiLoCo")
    resumed = begin("DiLoCo")
    train(**saved)
    if has_stepped:
        train(**resumed)
    planner = dcp.DefaultSavePlanner(dedup_save_to_lowest_rank=True)
    dcp.save(saved, checkpoint_id=f"{folder}/torch", planner=planner)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*these restart")
        dcp.load(converted, checkpoint_id=f"{folder}/torch")
        with Checkpoints(f"{folder}/ours", converted, when=every(1)) as saves:
            saves.save(STEPS)
        with Checkpoints(f"{folder}/ours", resumed, when=every(1)) as saves:
            saves.load()
        train(**converted)
        train(**resumed)
    alone = world().split(0 if rank == 0 else None)
    if rank == 0:
        model = deepcopy(saved["model"])
        optimizer = DiLoCo(torch.optim.SGD(model.parameters(), 0.125), 4, comm=alone)
        saves = Checkpoints(f"{folder}/ours", {"optimizer": optimizer}, alone, when=every(1))
        with saves, pytest.warns(UserWarning, match="saved by 2 ranks"):
            saves.load(parts=["optimizer"])
        optimizer.step()
        assert optimizer.steps == STEPS + 1
    return converted["model"].weight.tolist(), resumed["model"].weight.tolist()


@pytest.mark.parametrize("has_stepped", [False, True])
def test_a_state_of_rank_0_that_is_saved_again_before_a_step_resumes(has_stepped):
    def body(rank):
        with tempfile.TemporaryDirectory() as own:
            folders = [own]
            dist.broadcast_object_list(folders)
            weights = saved_again(rank, folders[0], has_stepped)
            dist.barrier()
        return weights

    for converted, resumed in run_ranks(2, body):
        assert resumed == converted


def test_all_ranks_can_load_the_file_into_which_rank_0_has_converted_a_checkpoint():
    def body(rank):
        saved, converted, resumed = (begin("DiLoCo") for _ in range(3))
        train(**saved)
        with tempfile.TemporaryDirectory() as own:
            folders = [own]
            dist.broadcast_object_list(folders)
            dcp.save(saved, checkpoint_id=folders[0])
            dcp.load(converted, checkpoint_id=folders[0])
            dist.barrier()
        of_first = [converted["optimizer"].state_dict()]
        dist.broadcast_object_list(of_first)

        def resume():
            resumed["optimizer"].load_state_dict(of_first[0])
            train(**resumed)

        with pytest.warns(UserWarning, match="these restart"):
            resume()
        return resumed["optimizer"].steps, resumed["model"].weight.tolist()

    first, second = run_ranks(2, body)
    assert first == second and first[0] == 2 * STEPS


def test_autosgd_continues_alike_from_a_state_that_is_saved_right_after_loading():
    settings = {0: {"period": 4, "bits": 8, "fragments": 2, "delay": 1, "outer_momentum": 0.5}}

    def new_training():
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 4)
        inner = torch.optim.SGD(model.parameters(), 0.1)
        return {"model": model, "optimizer": AutoSGD(inner, model=model, settings=settings)}

    def trained(rank, steps, model, optimizer):
        for _ in range(steps):
            optimizer.zero_grad()
            model(torch.full((4,), 1.0 + rank)).tanh().sum().backward()
            optimizer.step()
        optimizer.flush()
        return model.weight.tolist()

    def body(rank):
        with tempfile.TemporaryDirectory() as own:
            folders = [own]
            dist.broadcast_object_list(folders)
            saved, direct, again = (new_training() for _ in range(3))
            trained(rank, 6, **saved)
            dcp.save(saved, checkpoint_id=folders[0])
            for parts in (direct, again, again):
                dcp.load(parts, checkpoint_id=folders[0])
            dist.barrier()
        again["optimizer"].load_state_dict(deepcopy(again["optimizer"].state_dict()))
        return trained(rank, 9, **direct), trained(rank, 9, **again)

    for direct, again in run_ranks(2, body):
        assert again == direct
