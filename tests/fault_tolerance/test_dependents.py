"""What a worker that joins takes over though ``Survival`` is not given it."""

from __future__ import annotations

import threading
from typing import Any

import numpy as np
import pytest

from localsgd import (
    Arena,
    Communicator,
    LocalSGD,
    RandomStreams,
    ShardSampler,
    Survival,
    lr,
    optim,
    run_threads,
    solo,
)
from localsgd.operations.fault_tolerance.parts import Parts


@pytest.mark.parametrize("interval", [1, 4])
def test_samples_random_numbers_and_learning_rate_of_a_worker_that_joins(interval: int) -> None:
    """It has its own samples and numbers; schedulers and shared numbers are as on the others."""
    nobody_sets_it = threading.Event()

    def body(comm: Communicator) -> Any:
        me = -1 if comm.joining else comm.rank
        inner = optim.SGD(Arena({"w": np.zeros(1)}, comm), lr=1.0)
        training = LocalSGD(inner, 2)
        scheduler = lr.Scheduler(inner, lr.constant())
        # The batch size is another one in a worker that is still alone.
        sampler = ShardSampler(1201, 6 // comm.size, seed=0, comm=comm)
        random = RandomStreams(5, comm)
        own, shared = random.own, random.shared
        del random
        survival, seen, later = Survival(training), {}, []
        for batch in sampler:
            step = training.averager.step
            if (me, step) == (1, 5):
                raise KeyError
            seen[step] = (
                batch.tolist(),
                own.random(),
                shared.random(),
                scheduler.last_step,
            )
            if comm.size == 2:
                # Time for another to start and join.
                nobody_sets_it.wait(0.05)
            training.step()
            if step == 3:
                # What is made later does not keep others from joining.
                later.append(ShardSampler(9, 1, seed=0, comm=comm))
            if (step + 1) % interval == 0:
                scheduler.step()
        return survival.joined, sampler.epoch, seen

    found = run_threads(3, body, fault_tolerant=True, respawn=True)
    assert [(joined, epoch) for joined, epoch, _ in found] == [(False, 1), (False, 1), (True, 1)]
    batches, numbers = [], []
    first = min(found[2][2])
    for step in found[0][2]:
        taken = [seen[step] for *_, seen in found if step in seen]
        assert len({shared for _, _, shared, *_ in taken}) == 1
        if interval == 1 or step not in (first, first + 1):
            # When it had joined, the others took a step of this one, which it has done by a round.
            assert {count for *_, count in taken} == {step // interval}
        batches += [sample for batch, *_ in taken for sample in batch]
        numbers += [taken[0][2], *(own for _, own, *_ in taken)]
    assert len(set(numbers)) == len(numbers) and len(set(batches)) == len(batches)


@pytest.mark.parametrize(("step", "stepped", "wanted"), [(1, 0, 0), (5, 1, 1), (5, 4, 5)])
def test_a_worker_that_joins_steps_a_scheduler_only_if_it_has_followed_each_step(
    step, stepped, wanted
):
    inner = optim.SGD(Arena({"w": np.zeros(1)}, solo()), lr=1.0)
    theirs, own = (lr.Scheduler(inner, lr.constant()) for _ in range(2))
    for _ in range(stepped):
        theirs.step()
    Parts([own], ()).take_over([theirs.state_dict()], step)
    assert own.last_step == wanted


@pytest.mark.long
def test_what_is_made_after_survival_keeps_others_from_joining(
    capfd: pytest.CaptureFixture[str],
) -> None:
    def body(comm: Communicator) -> int:
        me = -1 if comm.joining else comm.rank
        inner = optim.SGD(Arena({"w": np.zeros(1)}, comm), lr=1.0)
        training = LocalSGD(inner, 2)
        Survival(training)
        scheduler = lr.Scheduler(inner, lr.decay(1, 0.5))
        for step in range(60):
            if (me, step) == (1, 5):
                raise KeyError
            if comm.size == 2:
                threading.Event().wait(0.02)
            training.step()
        return scheduler.last_step + comm.size

    assert run_threads(3, body, fault_tolerant=True, respawn=True) == [2, 2]
    assert (
        "must equal the others', got nothing more, not Scheduler made before"
        in capfd.readouterr().err
    )
