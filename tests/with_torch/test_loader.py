"""``ShardSampler`` behind torch's ``DataLoader``, whose processes read batches ahead."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import localsgd.torch
from localsgd import Arena, LocalSGD, ShardSampler, optim, solo
from support.watchdog import WAIT_S
from support.workers import Seat

# There may be fewer processors than processes, and earlier tests may have left threads.
pytestmark = pytest.mark.filterwarnings(
    "ignore:This DataLoader will create", "ignore:This process .* is multi-threaded"
)


@pytest.fixture(autouse=True)
def patient_loaders(monkeypatch: pytest.MonkeyPatch) -> None:
    """torch kills a process that has not ended 5 s after its loop, and reports that as an error."""
    monkeypatch.setattr("torch.utils.data._utils.MP_STATUS_CHECK_INTERVAL", WAIT_S)


def loader(sampler: ShardSampler, **options: Any) -> DataLoader[Any]:
    # Arrays, since a process that ends while it shares a tensor may abort.
    samples: Any = range(sampler.samples)
    return DataLoader(samples, batch_sampler=sampler, collate_fn=np.array, **options)


@pytest.mark.parametrize("workers", [0, 2])
def test_stopped_and_resumed_every_sample_is_trained_on_once(workers: int) -> None:
    seen = []
    sampler = ShardSampler(50, 5, seed=0, rank=0, size=1)
    for batch in loader(sampler, num_workers=workers):
        seen += batch.tolist()
        if len(seen) == 15:
            break
    resumed = ShardSampler(50, 5, seed=0, rank=0, size=1)
    resumed.load_state_dict(sampler.state_dict())
    for batch in loader(resumed):
        seen += batch.tolist()
    assert sorted(seen) == list(range(50))


def test_epochs_and_steps_back_behind_a_loader_are_those_without_one() -> None:
    """Processes that stay, a loop that is left, and a position that is loaded in a loop."""

    def train(sampler: ShardSampler, batches: Any) -> list[tuple[int, int, list[int]]]:
        taken = []
        while sampler.epoch < 3:
            for batch in batches:
                taken.append((sampler.epoch, sampler.position % 12, batch.tolist()))
                if len(taken) == 2:
                    break
        return taken

    plain, read = (ShardSampler(12, 3, seed=0, rank=0, size=1) for _ in range(2))
    ahead = loader(read, num_workers=1, persistent_workers=True)
    expected = train(plain, plain)
    found = train(read, ahead)
    assert [batch for *_, batch in found] == [batch for *_, batch in expected]
    # Equal up to the last batch, with which an epoch ends behind a loader.
    assert [at for _, at, _ in found] == [at for _, at, _ in expected]

    saved = ShardSampler(12, 3, seed=0, rank=0, size=1).state_dict()
    read.load_state_dict(saved)
    batches = iter(ahead)
    first = [next(batches).tolist() for _ in range(2)]
    read.load_state_dict(saved)
    # Two more were read before.
    again = [batch.tolist() for batch in batches][2:]
    assert again[:2] == first
    assert sorted(index for batch in again for index in batch) == list(range(12))


def test_a_worker_that_joins_keeps_step_with_loaders_that_have_read_ahead() -> None:
    """All come to the end of the epoch in the same step, and no sample is left out."""
    seats = [Seat(0, 2), Seat(1, 2)]
    samplers = [ShardSampler(101, 4, seed=0, comm=seat) for seat in seats]  # type: ignore[arg-type]
    loaders = [iter(loader(sampler, num_workers=1)) for sampler in samplers]
    seen = [index for _ in range(3) for batches in loaders for index in next(batches).tolist()]

    seats.append(Seat(0, 1))
    samplers.append(ShardSampler(101, 8, seed=0, comm=seats[2]))  # type: ignore[arg-type]
    samplers[2].take_over(samplers[0].state_dict())
    for rank, (seat, sampler) in enumerate(zip(seats, samplers, strict=True)):
        seat.rank, seat.size = rank, 3
        sampler.regroup()
    loaders.append(iter(loader(samplers[2], num_workers=1)))
    counts = []
    for batches in loaders:
        rest = [batch.tolist() for batch in batches]
        counts.append(len(rest))
        seen += [index for batch in rest for index in batch]
    assert len(set(counts)) == 1
    assert {(sampler.epoch, sampler.position) for sampler in samplers} == {(1, 0)}
    # It gets samples of the two batches that the others had read.
    assert set(seen) == set(range(101)) and len(seen) <= 101 + 2 * 4


def twelve():
    return ShardSampler(12, 2, seed=0, rank=0, size=1, shuffle=False)


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.long)])
def test_looks_at_the_first_batch_lose_no_sample(workers):
    sampler = twelve()
    batches = loader(sampler, num_workers=workers)
    for _ in range(2):
        assert [next(iter(batches)).tolist() for _ in range(2)] == [[0, 1], [0, 1]]
        assert np.concatenate([*batches]).tolist() == [*range(12)]
    sampler.load_state_dict({**sampler.state_dict(), "position": 6})
    next(iter(batches))
    assert np.concatenate([*batches]).tolist() == [*range(6, 12)]


def test_a_program_that_takes_each_batch_from_a_new_loop_gets_them_all():
    batches, seen = loader(twelve()), []
    training = LocalSGD(optim.SGD(Arena({"w": np.zeros(1)}, solo()), lr=0.1), 2)
    for _ in range(6):
        seen += next(iter(batches)).tolist()
        training.step()
    assert seen == [*range(12)]
    assert [next(iter(batches))[0] for _ in range(6)] == [0, 0, 0, 0, 2, 4]


def test_set_epoch_starts_an_epoch_but_does_not_undo_a_resume():
    sampler, plain = (ShardSampler(12, 2, seed=0, rank=0, size=1) for _ in range(2))
    epochs = [np.concatenate([*plain]).tolist() for _ in range(3)]
    sampler.set_epoch(2)
    assert np.concatenate([*sampler]).tolist() == epochs[2]
    sampler.load_state_dict({**sampler.state_dict(), "epoch": 1, "position": 4})
    sampler.set_epoch(1)
    assert np.concatenate([*sampler]).tolist() == epochs[1][4:]


@pytest.mark.filterwarnings("ignore:.*set_vital")
@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.long)])
def test_a_stateful_loader_resumes_after_any_batch(workers):
    # The environments of make test-versions have only torch.
    stateful = pytest.importorskip("torchdata.stateful_dataloader")

    def made():
        sampler = ShardSampler(12, 2, seed=0, rank=0, size=1)
        options = {"collate_fn": np.array, "num_workers": workers}
        return stateful.StatefulDataLoader(range(12), batch_sampler=sampler, **options)

    first, whole, states = made(), [], []
    for _ in range(2):
        for batch in first:
            whole.append(batch.tolist())
            states.append(deepcopy(first.state_dict()))
    for count in (1, 3, 5, 6):
        second = made()
        second.load_state_dict(states[count - 1])
        assert [batch.tolist() for _ in range(2) for batch in second] == whole[count:]


@pytest.mark.parametrize(
    ("stop", "options"),
    [
        (1, {}),
        (2, {}),
        (3, {}),
        (1, {"num_workers": 1}),
        (2, {"num_workers": 1}),
        (3, {"num_workers": 1}),
        (3, {"num_workers": 1, "persistent_workers": True}),
        (4, {"num_workers": 1, "persistent_workers": True}),
    ],
)
def test_random_numbers_of_steps_resume_bit_for_bit(stop, options):
    def job(saved: Any = None) -> list[Any]:
        """After each step: its random number, and what a checkpoint has."""
        torch.manual_seed(0)
        sampler = localsgd.torch.ShardSampler(6, 2, comm=solo())
        batches = loader(sampler, **options)
        if saved is not None:
            sampler.load_state_dict(saved[1])
            torch.set_rng_state(saved[2])
        if sampler.position == 2:
            next(iter(batches))  # a look at the shapes must not change anything either
        return [
            (torch.rand(1).item(), sampler.state_dict(), torch.get_rng_state())
            for _ in range(sampler.epoch, 3)
            for _ in batches
        ]

    whole = job()
    assert [step[0] for step in job(whole[stop - 1])] == [step[0] for step in whole[stop:]]
