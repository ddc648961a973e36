"""Workers start from one model, and programs in which they differ on purpose keep their values."""

import copy
import pickle

import pytest
import torch
from torch import nn

import localsgd.torch as ours
from localsgd import MismatchError, NotFiniteError, every, run_threads

WRAPS = {
    "wrapper": lambda inner, model, comm: ours.PostLocalSGDOptimizer(
        inner, ours.PeriodicModelAverager(4, 0, comm)
    ),
    "wrapper with model": lambda inner, model, comm: ours.PostLocalSGDOptimizer(
        inner, ours.PeriodicModelAverager(4, 0, comm), model=model
    ),
    "LocalSGD": lambda inner, model, comm: ours.LocalSGD(inner, 4, comm=comm),
    "DiLoCo": lambda inner, model, comm: ours.DiLoCo(inner, 4, comm=comm),
    "LocalSGD with model": lambda inner, model, comm: ours.LocalSGD(
        inner, 4, model=model, comm=comm
    ),
    "AutoSGD": lambda inner, model, comm: ours.AutoSGD(inner, model=model, comm=comm, settings={}),
}
WITH_MODEL = ["wrapper with model", "LocalSGD with model", "AutoSGD"]
WITHOUT_EARLY_COPY = ["wrapper", "wrapper with model", "LocalSGD", "DiLoCo"]


def layer(value):
    made = nn.Linear(1, 1, bias=False)
    nn.init.constant_(made.weight, value)
    return made


def wrapped(name, model, comm, lr=0.0, params=None):
    return WRAPS[name](torch.optim.SGD(params or model.parameters(), lr), model, comm)


def train(model, optimizer, steps, target=0.0):
    for _ in range(steps):
        optimizer.zero_grad()
        (model(torch.ones(1)) - target).square().sum().backward()
        optimizer.step()


@pytest.mark.parametrize("name", WRAPS)
@pytest.mark.parametrize("steps", [0, 4])
def test_unrelated_models_become_that_of_rank_0(name, steps):
    def job(comm):
        model = layer(1.0 + comm.rank)
        optimizer = wrapped(name, model, comm)
        train(model, optimizer, steps)
        optimizer.flush()
        return model.weight.item()

    assert run_threads(3, job, hosts="2+1") == [1.0] * 3


def test_asynchronous_workers_start_from_rank_0():
    def job(comm):
        model = layer(1.0 + comm.rank)
        inner = torch.optim.SGD(model.parameters(), 0.0)
        with ours.DecoupledDiLoCo(inner, 4, comm=comm) as optimizer:
            train(model, optimizer, 8)
        return model.weight.item()

    assert run_threads(2, job) == [1.0, 1.0]


def test_gradients_of_the_replaced_models_are_not_used(caplog):
    def job(comm):
        model = layer(1.0 + 100 * comm.rank)
        train(model, wrapped("LocalSGD", model, comm, lr=0.25), 2)
        return model.weight.item()

    assert run_threads(2, job) == [0.5, 0.5]
    assert caplog.text.count("get those of rank 0, and discard the gradients of step 1") == 1


@pytest.mark.parametrize("name", WRAPS)
@pytest.mark.parametrize("saved_steps", [0, 8])
def test_all_get_the_weights_that_only_rank_0_has_loaded(name, saved_steps):
    def job(comm):
        earlier = layer(1.0)
        first = wrapped(name, earlier, comm)
        train(earlier, first, saved_steps)
        model = layer(1.0)
        optimizer = wrapped(name, model, comm)
        if comm.rank == 0:
            model.load_state_dict(layer(4.0).state_dict())
        if saved_steps:
            state = first.state_dict()
            del state["averager"]
            optimizer.load_state_dict(state)
        train(model, optimizer, 4)
        optimizer.flush()
        return model.weight.item()

    assert run_threads(2, job) == [4.0, 4.0]


@pytest.mark.parametrize("name", WITHOUT_EARLY_COPY)
@pytest.mark.parametrize("assign", [False, True])
def test_a_resume_has_the_weights_that_only_rank_0_has_loaded_before_wrapping(name, assign):
    def job(comm):
        earlier = layer(1.0)
        first = wrapped(name, earlier, comm)
        train(earlier, first, 8)
        state = first.state_dict()
        del state["averager"]
        model = layer(1.0)
        if comm.rank == 0:
            model.load_state_dict({"weight": torch.full((1, 1), 4.0)}, assign=assign)
        optimizer = wrapped(name, model, comm)
        optimizer.load_state_dict(state)
        train(model, optimizer, 4)
        optimizer.flush()
        return model.weight.item()

    assert run_threads(3, job) == [4.0] * 3


@pytest.mark.parametrize("name", WITHOUT_EARLY_COPY)
def test_so_has_a_resume_of_a_plain_optimizer(name):
    def job(comm):
        earlier = layer(4.0)
        plain = torch.optim.Adam(earlier.parameters(), 0.0)
        train(earlier, plain, 3)
        model = layer(1.0)
        if comm.rank == 0:
            model.load_state_dict(earlier.state_dict())
        inner = torch.optim.Adam(model.parameters())
        inner.load_state_dict(copy.deepcopy(plain.state_dict()))
        optimizer = WRAPS[name](inner, model, comm)
        train(model, optimizer, 4)
        optimizer.flush()
        return model.weight.item()

    assert run_threads(2, job) == [4.0, 4.0]


@pytest.mark.parametrize("name", WITH_MODEL)
def test_all_get_the_frozen_weights_and_buffers_that_only_rank_0_has_loaded(name):
    def job(comm):
        model = nn.Sequential(layer(1.0).requires_grad_(False), layer(1.0))
        model.register_buffer("is_pretrained", torch.tensor(False))
        optimizer = wrapped(name, model, comm, params=[model[1].weight])
        if comm.rank == 0:
            saved = {"0.weight": torch.full((1, 1), 4.0), "is_pretrained": torch.tensor(True)}
            model.load_state_dict(saved, strict=False)
        train(model, optimizer, 1)
        return model[0].weight.item(), model.is_pretrained.item()

    assert run_threads(2, job) == [(4.0, True)] * 2


def test_the_wrapper_copies_a_frozen_layer_of_its_model():
    def job(comm):
        model = nn.Sequential(layer(1.0 + comm.rank).requires_grad_(False), layer(1.0))
        train(model, wrapped("wrapper with model", model, comm, params=[model[1].weight]), 1)
        return model[0].weight.item()

    assert run_threads(2, job) == [1.0, 1.0]


@pytest.mark.parametrize("name", WRAPS)
@pytest.mark.parametrize("is_resumed", [False, True])
def test_an_added_layer_becomes_that_of_rank_0(name, is_resumed):
    def job(comm):
        model = nn.Sequential(layer(1.0))
        optimizer = wrapped(name, model, comm)
        train(model, optimizer, 6)
        if is_resumed:
            state = optimizer.state_dict()
            model = copy.deepcopy(model)
            optimizer = wrapped(name, model, comm)
            optimizer.load_state_dict(state)
        model.append(layer(2.0 + comm.rank))
        optimizer.add_param_group({"params": model[1].parameters()})
        train(model, optimizer, 6)
        optimizer.flush()
        return model[1].weight.item()

    assert run_threads(2, job) == [2.0, 2.0]


def test_a_model_that_is_initialized_again_after_a_training_starts_from_rank_0():
    def job(comm):
        model = layer(1.0)
        with wrapped("LocalSGD", model, comm) as optimizer:
            train(model, optimizer, 2)
        nn.init.constant_(model.weight, 2.0 + comm.rank)
        train(model, wrapped("LocalSGD", model, comm), 4)
        return model.weight.item()

    assert run_threads(2, job) == [2.0, 2.0]


# Correct programs in which the workers differ


@pytest.mark.parametrize("name", WITHOUT_EARLY_COPY)
def test_a_resume_in_which_each_rank_loads_its_weights_before_it_wraps_is_exact(name):
    def job(comm):
        model = layer(1.0)
        optimizer = wrapped(name, model, comm, lr=0.1)
        train(model, optimizer, 6, comm.rank)
        weights, state = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        train(model, optimizer, 1, comm.rank)
        resumed = layer(float(comm.rank))
        resumed.load_state_dict(weights)
        optimizer = wrapped(name, resumed, comm, lr=0.1)
        optimizer.load_state_dict(state)
        train(resumed, optimizer, 1, comm.rank)
        assert resumed.weight.item() == model.weight.item()
        return model.weight.item()

    assert len(set(run_threads(2, job))) == 2


def test_it_is_also_exact_if_only_rank_0_has_loaded_pretrained_weights_before():
    def job(comm):
        def made(weights):
            model = layer(1.0)
            if comm.rank == 0:
                model.load_state_dict(layer(4.0).state_dict())
            if weights:
                model.load_state_dict(weights)
            inner = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
            return model, WRAPS["LocalSGD"](inner, model, comm)

        model, optimizer = made(None)
        train(model, optimizer, 6, comm.rank)
        weights, state = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        train(model, optimizer, 1, comm.rank)
        resumed, optimizer = made(weights)
        optimizer.load_state_dict(state)
        train(resumed, optimizer, 1, comm.rank)
        assert resumed.weight.item() == model.weight.item()
        return model.weight.item()

    assert len(set(run_threads(2, job))) == 2


@pytest.mark.parametrize("has_model", [True, False])
def test_checkpoints_restore_each_worker_over_the_pretrained_weights_of_rank_0(has_model, tmp_path):
    def job(comm):
        model = layer(1.0)
        if comm.rank == 0:
            model.load_state_dict(layer(4.0).state_dict())
        optimizer = wrapped("LocalSGD", model, comm, lr=0.1)
        parts = {"model": model, "optim": optimizer} if has_model else {"optim": optimizer}
        with ours.Checkpoints(tmp_path, parts, comm, when=every(100)) as saves:
            saves.load()
            if not optimizer.steps:
                train(model, optimizer, 6, comm.rank)
                saves.save(6)
            train(model, optimizer, 1, comm.rank)
        return model.weight.item()

    whole = run_threads(2, job)
    assert len(set(whole)) == 2
    assert run_threads(2, job) == whole


def test_a_resume_that_only_sets_the_step_keeps_each_workers_weights():
    def job(comm):
        model = layer(1.0 + comm.rank)
        optimizer = wrapped("wrapper", model, comm)
        optimizer.averager.step = 2
        train(model, optimizer, 3)
        return model.weight.item()

    assert run_threads(2, job) == [1.5, 1.5]


@pytest.mark.parametrize("name", WITH_MODEL[:2])
@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_personal_layer_with_its_own_optimizer_stays_personal(name, is_frozen):
    def job(comm):
        model = nn.Sequential(layer(1.0), layer(1.0))
        shared = wrapped(name, model, comm, params=[model[0].weight])
        train(model, torch.optim.SGD(model[1].parameters(), 0.5), 1, target=3.0 + comm.rank)
        model[1].requires_grad_(not is_frozen)
        train(model, shared, 1)
        shared.flush()
        return model[1].weight.item()

    assert run_threads(2, job) == [3.0, 4.0]


def test_frozen_values_that_each_rank_sets_after_wrapping_stay():
    def job(comm):
        model = nn.Sequential(layer(1.0).requires_grad_(False), layer(1.0))
        optimizer = wrapped("LocalSGD with model", model, comm, params=[model[1].weight])
        model[0].weight.data.fill_(comm.rank)
        train(model, optimizer, 4)
        return model[0].weight.item()

    assert run_threads(2, job) == [0.0, 1.0]


def test_a_second_optimizer_continues_from_workers_that_were_not_flushed():
    def job(comm):
        model = layer(0.0)
        train(model, wrapped("LocalSGD", model, comm, lr=0.5), 1, target=comm.rank)
        train(model, wrapped("LocalSGD", model, comm), 4)
        return model.weight.item()

    assert run_threads(2, job) == [0.5, 0.5]


def test_steps_of_the_inner_optimizer_before_it_is_wrapped_are_kept():
    def job(comm):
        model = layer(0.0)
        inner = torch.optim.SGD(model.parameters(), 0.5, momentum=0.9)
        train(model, inner, 1, target=comm.rank)
        WRAPS["LocalSGD"](inner, model, comm).flush()
        return model.weight.item()

    assert run_threads(2, job) == [0.5, 0.5]


def test_they_are_also_kept_if_rank_0_has_taken_more():
    def job(comm):
        model = layer(1.0 + comm.rank)
        inner = torch.optim.SGD(model.parameters(), 0.0, momentum=0.9)
        train(model, inner, 3 - comm.rank)
        WRAPS["LocalSGD"](inner, model, comm).flush()
        return model.weight.item()

    assert run_threads(2, job) == [1.5, 1.5]


@pytest.mark.parametrize("name", ["wrapper", "wrapper with model"])
def test_a_model_that_was_adopted_with_its_own_values_keeps_them(name):
    def job(comm):
        model = layer(float(comm.rank))
        ours.adopt(model, comm, start="keep")
        wrapped(name, model, comm).flush()
        return model.weight.item()

    assert run_threads(2, job) == [0.5, 0.5]


def test_adding_or_thawing_a_layer_keeps_the_local_steps_of_the_others():
    def job(comm):
        model = nn.Sequential(layer(0.0), layer(1.0).requires_grad_(False))
        optimizer = wrapped("LocalSGD", model, comm, lr=0.5)
        train(model, optimizer, 1, target=comm.rank)
        optimizer.param_groups[0]["lr"] = 0.0
        model[1].requires_grad_(True)
        model.append(layer(1.0 + comm.rank))
        optimizer.add_param_group({"params": model[2].parameters(), "lr": 0.0})
        train(model, optimizer, 3)
        return [param.item() for param in model.parameters()]

    assert run_threads(2, job) == [[0.5, 1.0, 1.0]] * 2


def test_equal_workers_use_their_first_gradients_and_log_nothing(caplog):
    def job(comm):
        model = layer(5.0)
        optimizer = wrapped("LocalSGD", model, comm, lr=0.5)
        if comm.rank == 0:
            model.load_state_dict(model.state_dict())
        train(model, optimizer, 1, target=comm.rank)
        return model.weight.item()

    assert run_threads(2, job) == [0.0, 1.0]
    assert "rank 0" not in caplog.text


def test_groups_that_train_separate_models_keep_them():
    def job(comm):
        model = layer(float(comm.rank))
        train(model, wrapped("LocalSGD", model, comm.split(comm.rank // 2)), 4)
        return model.weight.item()

    assert run_threads(4, job) == [0.0, 0.0, 2.0, 2.0]


def test_a_bare_averager_takes_the_mean_of_any_values():
    def job(comm):
        model = layer(float(comm.rank))
        ours.PeriodicModelAverager(2, 0, comm).average_parameters(model.parameters())
        return model.weight.item()

    assert run_threads(2, job) == [0.5, 0.5]


@pytest.mark.parametrize("is_related", [True, False])
def test_rows_that_the_first_pass_has_shortened_are_no_unrelated_start(is_related, caplog):
    def job(comm):
        value = 4.0 if is_related else 4.0 + comm.rank
        table = nn.Embedding.from_pretrained(torch.full((2, 1), value), freeze=False, max_norm=1.0)
        model = nn.Sequential(table, layer(value))
        optimizer = wrapped("wrapper with model", model, comm)
        model(torch.tensor([comm.rank])).sum().backward()
        optimizer.step()
        return table.weight.flatten().tolist()

    rows = [2.5, 2.5] if is_related else [1.0, 4.0]
    assert run_threads(2, job) == [pytest.approx(rows)] * 2
    assert ("different initial values" in caplog.text) != is_related


# What a first pass, or earlier steps, have done to the weights


@pytest.mark.main
@pytest.mark.parametrize("name", WITHOUT_EARLY_COPY)
def test_the_rounding_that_sam_leaves_is_no_other_seed(name, caplog):
    def job(comm):
        model = nn.Linear(500, 1, bias=False)
        start = torch.linspace(-0.1, 0.1, 500)[None]
        model.weight.data.copy_(start)
        optimizer = wrapped(name, model, comm, lr=1.0)
        with torch.no_grad():
            model.weight.add_(0.01 + comm.rank / 30).sub_(0.01 + comm.rank / 30)
        model.weight.sum().backward()
        optimizer.step()
        torch.testing.assert_close(model.weight, start - 1)

    run_threads(2, job)
    assert not caplog.messages


def test_nor_are_the_rows_that_max_norm_shortens_in_an_unknown_model(caplog):
    def job(comm):
        table = nn.Embedding.from_pretrained(torch.full((2, 1), 4.0), freeze=False, max_norm=1.0)
        optimizer = wrapped("wrapper", table, comm)
        table(torch.tensor([comm.rank])).sum().backward()
        optimizer.step()
        return table.weight.flatten().tolist()

    assert run_threads(2, job) == [pytest.approx([2.5, 2.5])] * 2
    assert not caplog.messages


@pytest.mark.parametrize("name", WRAPS)
def test_values_that_each_rank_draws_after_wrapping_become_those_of_rank_0(name):
    def job(comm):
        model = layer(1.0)
        optimizer = wrapped(name, model, comm)
        model.weight.data.fill_(2.0 + comm.rank)
        train(model, optimizer, 4)
        return model.weight.item()

    assert run_threads(2, job) == [2.0, 2.0]


@pytest.mark.main
@pytest.mark.parametrize("name", WRAPS)
@pytest.mark.parametrize("earlier", ["plain SGD", "LocalSGD with model"])
def test_steps_since_the_workers_were_equal_are_kept(name, earlier):
    def job(comm):
        model = layer(0.0)
        first = torch.optim.SGD(model.parameters(), 0.5)
        first = first if earlier == "plain SGD" else WRAPS[earlier](first, model, comm)
        train(model, first, 1, target=comm.rank)
        wrapped(name, model, comm).flush()
        return model.weight.item()

    assert run_threads(2, job) == [0.5, 0.5]


@pytest.mark.parametrize("name", WRAPS)
def test_steps_from_different_values_are_not(name):
    def job(comm):
        model = layer(1.0 + comm.rank)
        train(model, torch.optim.SGD(model.parameters(), 0.0), 1)
        wrapped(name, model, comm).flush()
        return model.weight.item()

    assert run_threads(2, job) == [1.0, 1.0]


@pytest.mark.parametrize("name", WRAPS)
def test_a_load_on_rank_0_replaces_earlier_steps(name):
    def job(comm):
        model = layer(0.0)
        train(model, torch.optim.SGD(model.parameters(), 0.5), 1, target=comm.rank)
        if comm.rank == 0:
            model.load_state_dict(layer(4.0).state_dict())
        wrapped(name, model, comm).flush()
        return model.weight.item()

    assert run_threads(2, job) == [4.0, 4.0]


# Starts whose meaning is unclear


@pytest.mark.main
def test_frozen_values_that_differ_are_refused_without_a_model():
    def job(comm):
        model = nn.Sequential(layer(1.0 + comm.rank).requires_grad_(False), layer(1.0))
        with pytest.raises(MismatchError, match=r"frozen parameter '0\.weight'.*model=.*keep"):
            train(model, wrapped("wrapper", model, comm, lr=0.5), 1)
        return [param.item() for param in model.parameters()]

    assert run_threads(2, job) == [[1.0, 1.0], [2.0, 1.0]]


@pytest.mark.main
@pytest.mark.parametrize("name", WITHOUT_EARLY_COPY)
def test_other_weights_are_refused_if_only_some_ranks_have_an_optimizer_state(name):
    def job(comm):
        model = layer(1.0 + comm.rank)
        inner = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        if comm.rank == 0:
            inner.state[model.weight]["momentum_buffer"] = torch.ones(1, 1)
        with pytest.raises(MismatchError, match="'weight', and only rank 0 has an optimizer state"):
            train(model, WRAPS[name](inner, model, comm), 1)

    run_threads(2, job)


def test_messages_have_the_programs_names_for_its_parameters(caplog):
    def job(comm):
        model = nn.ModuleDict({"head": layer(1.0 + comm.rank)})
        optimizer = wrapped("LocalSGD", model, comm)
        train(model.head, optimizer, 3)
        model.head.weight.data.fill_(torch.nan)
        with pytest.raises(NotFiniteError, match=r"the first in 'head\.weight'"):
            optimizer.step()

    run_threads(2, job)
    assert "different initial values of parameter 'head.weight'" in caplog.text


def test_the_hook_that_sees_steps_leaves_a_plain_optimizer_as_it_is():
    dense = nn.Parameter(torch.ones(2))
    sparse = nn.Parameter(torch.ones(2).to_sparse())
    optimizer = torch.optim.SGD([dense, sparse], lr=0.5)
    dense.grad = torch.ones(2)
    optimizer.step()
    assert b"localsgd.torch" not in pickle.dumps(vars(optimizer))
    torch.compile(optimizer.step, backend="eager")()
    assert dense.tolist() == [0.0, 0.0]


@pytest.mark.parametrize("method", ["AutoSGD", "DiLoCo"])
def test_two_trainings_of_one_model_are_told_to_pass_a_list(method):
    def job(comm):
        model = nn.Sequential(layer(1.0), layer(1.0))
        parts = [model[0].weight], [*model.parameters()]
        first, second = (wrapped(method, model, comm, params=part) for part in parts)

        def take_turns():
            for optimizer in (first, second, first):
                train(model, optimizer, 1)

        with pytest.raises(ValueError, match="the optimizers of one model as a list") as caught:
            take_turns()
        assert "rena" not in str(caught.value)

    run_threads(2, job)
