"""``attach`` on an ``Accelerator``, compared with the same loop under DDP."""

from __future__ import annotations

import warnings
from functools import partial

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.utils import ProjectConfiguration, gather_object, set_seed
from torch import nn
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader, IterableDataset, Subset

from frameworks.small import Model, Samples, alike, assert_close, digest, shared_folder
from localsgd import MismatchError
from localsgd.frameworks import attach
from localsgd.frameworks.accelerate import LocalSGDAccelerator
from localsgd.torch import AutoSGD, DiLoCo, LocalSGD, ShardSampler, SharedDiLoCo

ALL_WARM_UP = partial(DiLoCo, period=4, warmup_steps=1000)
DILOCO = partial(DiLoCo, period=3, warmup_steps=2)


def sgd(params):
    return torch.optim.SGD(params, 0.1, momentum=0.5)


class Pair(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(4, 4), Model()

    def forward(self, inputs, labels):
        return self.second(self.first(inputs), labels)


def together(made, model):
    optimizer = sgd(model.parameters())
    return made.prepare(model, optimizer, LinearLR(optimizer, 1, 0.1, 40))


def optimizer_first(made, model):
    optimizer = made.prepare(sgd(model.parameters()))
    return made.prepare(model), optimizer


def two_optimizers(made, model):
    return made.prepare(model, sgd(model.first.parameters()), sgd(model.second.parameters()))


def two_models(made, model):
    *parts, optimizer = made.prepare(model.first, model.second, sgd(model.parameters()))
    return (lambda inputs, labels: parts[1](parts[0](inputs), labels)), optimizer


def overflowing(made, model):
    """accelerate has no scaler on the CPU. This one overflows in the first steps."""
    made.scaler = torch.amp.GradScaler("cpu", 2.0**127)
    model.second.layers[3].weight.register_hook(lambda grad: grad * 64)
    return together(made, model)


def trained(comm, averaging, prepare):
    """The model, the samples and the log of two epochs; without ``averaging`` under DDP."""
    set_seed(comm.rank)
    made, model, data, log = Accelerator(gradient_accumulation_steps=2), Pair(), Samples(), []
    if averaging is not None:
        attach(made, averaging)
    loader = made.prepare(DataLoader(data, 2, shuffle=True))
    forward, *steppers = prepare(made, model)
    for batch in (batch for _ in range(2) for batch in loader):
        with made.accumulate(*made._models):
            loss = forward(**batch)["loss"]
            made.backward(loss)
            if made.sync_gradients and made.scaler is None:
                made.clip_grad_norm_(model.parameters(), 0.5)
            for stepper in steppers:
                stepper.step()
            for optimizer in made._optimizers:
                optimizer.zero_grad()
        log += [made.gather(loss.detach()).mean().item(), steppers[0].param_groups[0]["lr"]]
    return model, data.taken, log


@pytest.mark.parametrize(
    "prepare", [together, optimizer_first, two_optimizers, two_models, overflowing]
)
def test_a_warm_up_over_all_steps_is_ddp(comm, prepare):
    theirs, their_samples, their_log = trained(comm, None, prepare)
    ours, our_samples, our_log = trained(comm, ALL_WARM_UP, prepare)
    assert our_samples == their_samples
    assert our_log == pytest.approx(their_log, rel=1e-5)
    assert_close(ours, theirs)


def is_equal_everywhere(comm, module):
    return len({*comm.collect(digest(module.state_dict()))}) == 1


def take_step(comm, made, model, *optimizers):
    model.zero_grad()
    made.backward(model(**Samples()[comm.rank])["loss"])
    for optimizer in optimizers:
        optimizer.step()


@pytest.mark.parametrize("slow_one", [0, 1])
def test_the_slower_of_two_optimizers_has_its_whole_warm_up(comm, slow_one):
    made = attach(Accelerator(), partial(LocalSGD, period=100, warmup_steps=3))
    model, *optimizers = two_optimizers(made, Pair())
    are_equal = []
    for _ in range(4):
        for _ in range(2):
            take_step(comm, made, model, optimizers[1 - slow_one])
        take_step(comm, made, model, optimizers[slow_one])
        are_equal.append(is_equal_everywhere(comm, [model.first, model.second][slow_one]))
    assert are_equal == [True, True, True, False]


@pytest.mark.parametrize("averaging", [ALL_WARM_UP, AutoSGD], ids=["a warm-up", "AutoSGD"])
def test_a_load_on_rank_0_reaches_the_parameters_of_both_optimizers(comm, averaging):
    made = attach(Accelerator(), averaging)
    model, *optimizers = two_optimizers(made, Pair())
    for step in range(3):
        if step == 2 and comm.rank == 0:
            model.load_state_dict(Pair().state_dict())
        take_step(comm, made, model, *optimizers)
    assert is_equal_everywhere(comm, model)


def test_accumulated_gradients_are_averaged_once(comm):
    made, model, equal = attach(Accelerator(gradient_accumulation_steps=4), DILOCO), Model(), []
    model, optimizer = made.prepare(model, sgd(model.parameters()))
    for _ in range(4):
        with made.accumulate(model):
            made.backward(model(**Samples()[comm.rank])["loss"])
            equal.append(len({*comm.collect(model.layers[3].bias.grad.item())}) == 1)
            optimizer.step()
    assert equal == [False, False, False, True]


def test_workers_have_one_model_after_they_have_waited_for_everyone(comm):
    made, model = attach(Accelerator(), partial(LocalSGD, period=100)), Model()
    model, optimizer = made.prepare(model, sgd(model.parameters()))
    made.backward(model(**Samples()[comm.rank])["loss"])
    optimizer.step()
    assert len({*comm.collect(digest(model.state_dict()))}) == comm.size
    made.wait_for_everyone()
    assert len({*comm.collect(digest(model.state_dict()))}) == 1


def epoch(made, model, optimizer, loader):
    """Returns how much torch.distributed has done after each step."""
    counts = []
    for batch in loader:
        made.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        counts.append(dist.group.WORLD._get_sequence_number_for_group())
    return counts


def prepared(made, loader=None):
    set_seed(0)
    model = Model(dropout=0.2)
    loader = DataLoader(Samples(), 2) if loader is None else loader
    return made.prepare(model, sgd(model.parameters()), loader)


def test_a_local_step_has_no_collective(comm):
    made = attach(Accelerator(), partial(LocalSGD, period=100))
    counts = epoch(made, *prepared(made))
    assert len(counts) >= 5 and len({*counts}) == 1


def test_a_stream_that_one_rank_reads_for_all_is_named_once(comm):
    class Stream(IterableDataset):
        def __iter__(self):
            return (Samples()[index] for index in range(24))

    made = attach(Accelerator(), partial(LocalSGD, period=100))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        epoch(made, *prepared(made, DataLoader(Stream(), 1)))
    assert sum("set dispatch_batches=False" in str(it.message) for it in caught) == (comm.rank == 0)


def test_a_loader_with_a_shard_sampler_is_not_divided_again(comm):
    loader = DataLoader(range(12), batch_sampler=ShardSampler(12, 2))
    own = torch.cat(list(attach(Accelerator(), DILOCO).prepare(loader))).tolist()
    assert sorted(gather_object(own)) == list(range(12))


def test_a_shared_run_gives_the_batches(comm):
    made = attach(Accelerator(), partial(SharedDiLoCo, store=shared_folder(comm), period=2))
    model, data = Model(), Samples()
    model, optimizer = made.prepare(model, sgd(model.parameters()))
    with optimizer.optimizer as training:
        epoch(made, model, optimizer, training.batches(DataLoader(Subset(data, range(24)), 2)))
    assert sorted(gather_object(data.taken)) == list(range(24)) and alike(comm, model)


def test_workers_may_have_different_numbers_of_batches(comm):
    made = attach(Accelerator(), DILOCO)
    model, optimizer, loader = prepared(made)
    with made.join_uneven_inputs([model], even_batches=False):
        steps = len(epoch(made, model, optimizer, loader))
    assert sum(comm.collect(steps)) == 13 and alike(comm, model)


def test_states_with_automatic_names_rotate_and_resume(comm):
    folder = shared_folder(comm)

    def begin():
        project = ProjectConfiguration(folder, automatic_checkpoint_naming=True, total_limit=2)
        made = attach(Accelerator(project_config=project), partial(DiLoCo, period=4))
        return made, *prepared(made)

    first = begin()
    for _ in range(3):
        epoch(*first)
        first[0].save_state()
    epoch(*first)
    second = begin()
    second[0].load_state()
    epoch(*second)
    assert digest(second[1].state_dict()) == digest(first[1].state_dict())
    assert sorted(it.name[-1] for it in (folder / "checkpoints").iterdir()) == ["1", "2"]


@pytest.mark.filterwarnings("ignore:.*step")
def test_a_state_of_ddp_resumes(comm):
    folder, theirs = shared_folder(comm), Accelerator()
    their_parts = prepared(theirs)
    epoch(theirs, *their_parts)
    theirs.save_state(folder)
    epoch(theirs, *their_parts)
    ours = attach(Accelerator(), ALL_WARM_UP)
    our_parts = prepared(ours)
    ours.load_state(folder)
    epoch(ours, *our_parts)
    assert_close(our_parts[0], their_parts[0].module)


def test_a_state_that_only_the_main_process_has_saved_is_refused(comm):
    folder, made = shared_folder(comm), attach(Accelerator(), DILOCO)
    prepared(made)
    if made.is_main_process:
        made.save_state(folder)
    made.wait_for_everyone()
    with pytest.raises((FileNotFoundError, MismatchError), match=r"rank \d is missing"):
        made.load_state(folder)


def test_the_class_knows_its_workers_at_once_and_only_one_logs(comm):
    folder = shared_folder(comm)
    made = LocalSGDAccelerator(DILOCO, log_with="tensorboard", project_dir=folder)
    assert (made.process_index, made.num_processes) == (comm.rank, comm.size)
    made.init_trackers("run")
    made.log({"loss": 1.0}, step=1)
    assert comm.collect(made.on_main_process(lambda: 1)()) == [1] + [None] * (comm.size - 1)
    assert len(list(folder.glob("run/events*"))) == 1
    for tracker in made.trackers:
        tracker.finish()


def test_ranks_with_different_arguments_each_get_an_error(comm):
    with pytest.raises(MismatchError, match=r"steps=1 on rank 0; .*steps=2 on rank 1"):
        attach(Accelerator(gradient_accumulation_steps=1 + comm.rank), DILOCO)


def test_an_accelerator_that_has_prepared_a_model_is_refused(comm):
    made = Accelerator()
    made.prepare(Model())
    with pytest.raises(ValueError, match=r"attach must come before train\(\) or prepare\(\)"):
        attach(made, DILOCO)
