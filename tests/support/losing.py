"""Loses a worker in each collective of a call, for ``Program``s of numpy and PyTorch."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count

import numpy as np

from localsgd import every, run_threads


class Lost(BaseException):
    """No handler of localsgd tells the others of it, as if the process was killed."""


def die_before(comm, number):
    numbers = count()

    def call(verb, *args, **options):
        if next(numbers) >= number:
            raise Lost
        return verb(*args, **options)

    for name in ("allocate", "allreduce", "barrier", "broadcast", "collect", "gather", "split"):
        setattr(comm, name, partial(call, getattr(comm, name)))


def freezing(program, hold):
    program.freeze("head")
    program.training.flush()


def unfreezing(program, hold):
    program.unfreeze("a")
    program.training.flush()


def adding_a_group(program, hold):
    program.add("body")
    program.training.flush()


def restarting(program, hold):
    program.training.restart()


def loading(program, hold):
    hold(program.saves.load)


CALLS = [freezing, unfreezing, adding_a_group, restarting, loading]


def check_loss_in_every_collective(kind, method, call, folder, config):
    """The others must end with the same values, whenever in the call the worker was lost.

    Without ``--every``, it is lost only in every fifth collective.
    """

    def work(comm, number, folder):
        program, is_lost = kind(comm, method, folder, by_hand=False), comm.rank == 1
        program.freeze("a")
        training = program.start("head", "a", "b")
        program.saves = kind.package.Checkpoints(folder, program.parts(), comm, when=every(1))
        survival = kind.package.Survival(training, program.saves)
        # Afterwards all workers are equal, so the result does not depend on who is in a mean.
        program.finish(6)
        survival.hold(lambda: (program.saves.save(6), program.saves.wait()))
        if is_lost:
            die_before(comm, number)
            with suppress(Lost):
                call(program, survival.hold)
                outlived.append(number)
            raise KeyError
        call(program, survival.hold)
        found = program.finish(9)
        program.saves.close()
        return found

    outlived, first = [], None
    for number in count(step=1 if config.getoption("--every") else 5):
        found = run_threads(3, work, number, folder / str(number), hosts="2+1", fault_tolerant=True)
        first = first or found[0]
        assert len(found) == 2, number
        assert all(map(np.array_equal, *found)), number
        if outlived and (method, call) == ("NoLoCo", loading):
            # A load on fewer workers gives all the mean of the slow weights; a later loss does not.
            break
        for values, wanted in zip(found[0], first, strict=True):
            np.testing.assert_allclose(values, wanted, atol=1e-6, err_msg=f"collective {number}")
        if outlived:
            break
    return number
