"""What users do every day, written once for numpy and PyTorch, and how a cell of the table is run.

A situation trains with a ``Program`` and returns arrays. It runs twice: with a method of localsgd,
and with that method written out by hand. Each worker must get the same values in both runs, and the
same bits as the other workers.
"""

from __future__ import annotations

import pickle
import threading
from contextlib import closing, contextmanager
from functools import partial

import numpy as np
import pytest

from localsgd import every, lr, run_threads
from support.by_hand import ASYNCHRONOUS, GOSSIP, METHODS, Scaffold, mean

# The layers of the model, whose output is tanh(x · body) · head + tanh(x · a) + tanh(x · b), and
# the shapes of their parameters. All sizes differ, so that fragments do not depend on names.
SHAPES = {"body": [(3, 5), (5,)], "head": [(5, 2), (2,)], "a": [(3, 3), (3,)], "b": [(3, 4), (4,)]}


def first_values(layer, seed=0):
    random = np.random.default_rng(seed)
    return [random.uniform(-0.5, 0.5, shape).astype(np.float32) for shape in SHAPES[layer]]


class Program:
    """One worker's model and training. Subclasses add what depends on numpy or PyTorch."""

    def __init__(self, comm, method, folder, *, by_hand):
        self.comm, self.method, self.folder, self.by_hand = comm, method, folder, by_hand
        self.random = np.random.default_rng(comm.rank)
        self.make_model()

    def another(self, comm=None):
        """The same program in a new process."""
        return type(self)(comm or self.comm, self.method, self.folder, by_hand=self.by_hand)

    def wrap(self, inner, **options):
        """``method`` is a name in ``METHODS``, or a pair as there."""
        make, reference = METHODS.get(self.method, self.method)
        if self.by_hand:
            self.training = self.reference(inner, self.method, reference(self.comm), **options)
        else:
            self.training = make(self.package, inner, self.comm, **options)
        return self.training

    def start(self, *layers, **options):
        return self.wrap(self.optimizer("SGD", layers or SHAPES, lr=0.05), **options)

    def batch(self):
        return self.random.normal(size=(6, 3)).astype(np.float32)

    def train(self, steps):
        for _ in range(steps):
            self.training.zero_grad()
            self.backward(self.batch())
            self.training.step()

    def finish(self, steps=0):
        self.train(steps)
        self.training.flush()
        return self.values()

    def values(self, *layers):
        return [values.copy() for layer in layers or SHAPES for values in self.arrays(layer)]

    def set_values(self, saved):
        own = [values for layer in SHAPES for values in self.arrays(layer)]
        for values, given in zip(own, saved, strict=True):
            values[...] = given

    def of_all(self, value):
        pickled = np.frombuffer(pickle.dumps(value), np.uint8)
        return [pickle.loads(each.tobytes()) for each in self.comm.gather(pickled)]

    def save(self):
        if self.method in ASYNCHRONOUS:
            self.training.flush()
        return self.values(), self.stored(self.training.state_dict())

    def load(self, saved):
        self.set_values(saved[0])
        self.training.load_state_dict(saved[1])


class Reference:
    """Takes the place of a training of localsgd. Subclasses find the parameters."""

    def __init__(self, optim, method, rounds, state="local", rate=None, buffers=None, guard=None):
        self.optim, self.averager, self.rate, self.buffers = optim, rounds, rate, buffers
        keys = ("exp_avg", "exp_avg_sq", "step", "momentum_buffer")
        self.averaged, self.resets = keys if state == "mean" else (), state == "reset"
        self.method, self.zero_grad = method, optim.zero_grad
        rounds.leaves_out = guard is not None

    def mark_idle(self):
        self.averager.idle = self.arrays().keys() - self.stepped().keys()

    def regroup(self):
        self.mark_idle()
        self.averager.regroup()

    def restart(self):
        params = self.averager.params
        self.averager.restart()
        self.averager.follow(params)
        self.follow()

    def add_param_group(self, group):
        self.optim.add_param_group(group)

    @property
    def param_groups(self):
        return self.optim.param_groups

    def next_rate(self):
        for group in self.param_groups if self.rate else ():
            group["lr"] = self.rate.at(self.averager.step, 0.05)
        return self.param_groups[0]["lr"]

    def step(self, closure=None, micro_batches=1):
        def evaluate():
            loss = closure and closure()
            self.follow()
            for gradient in self.gradients():
                gradient /= micro_batches
            return loss

        rate = self.next_rate()
        self.optim.step(evaluate)
        if isinstance(self.averager, Scaffold):
            self.averager.correct(rate)
        self.count()

    def skip_step(self):
        self.zero_grad()
        self.follow()
        self.averager.take_back_samples()
        self.count()

    def count(self, *, works=True):
        self.averager.count(self.next_rate(), works=works)
        self.follow_rounds()

    def follow_rounds(self):
        """Does to optimizer state and buffers what the last rounds do."""
        while self.averager.rounds:
            weights, is_finite = self.averager.rounds.pop(0)
            if weights is not None and (self.resets or not is_finite):
                self.optim.state.clear()
            self.average_state(weights)
            if self.buffers is not None:
                found = self.averager.of_all(self.buffers)
                self.buffers[...] = self.buffers if weights is None else mean(found, weights)

    def average_state(self, weights):
        """Without weights, this worker only shows its state. Missing state counts as zeros."""
        for param, values in self.with_state().items() if self.averaged else ():
            own = self.optim.state.get(param, {})
            for key in self.averaged:
                has = np.array(self.averager.comm.collect(own.get(key) is not None))
                if not has.any():
                    continue
                given = np.zeros_like(values) if own.get(key) is None else np.asarray(own[key])
                found = self.averager.of_all(given)
                if weights is not None and has[weights > 0].any():
                    given[...] = found[weights > 0].max() if key == "step" else mean(found, weights)
                    if own.get(key) is None:
                        self.optim.state.setdefault(param, {})[key] = self.as_state(given)

    def flush(self):
        self.follow()
        self.averager.flush()
        self.follow_rounds()

    @contextmanager
    def uneven(self):
        self.follow()
        with self.averager.uneven(partial(self.count, works=False)):
            yield
        self.follow_rounds()

    def state_dict(self):
        return {**self.optim.state_dict(), "rounds": self.averager.save(self.arrays())}

    def resized(self, saved):
        """This worker's state dict, from those that all workers have saved."""
        comm = self.averager.comm
        if len(saved) == comm.size:
            return saved[comm.rank]
        finite = [of for of in saved if all(map(is_finite, of["state"].values()))] or saved
        own = saved[comm.rank % len(saved)]
        own = own if any(own is of for of in finite) else finite[0]
        return {**own, "rounds": self.averager.resized([of["rounds"] for of in saved])}

    def load_state_dict(self, saved):
        self.optim.load_state_dict(saved)
        if "rounds" in saved:
            self.averager.load(saved["rounds"], self.arrays())
        else:
            self.averager.params, self.averager.states = {}, {}
            self.averager.step, self.averager.rates = 0, []


def is_finite(state):
    return all(np.isfinite(np.asarray(values)).all() for values in state.values())


def head_first(program):
    program.freeze("body", "a", "b")
    program.start()
    program.train(10)
    program.unfreeze("body")
    return program.finish(11)


def adapters_in_turn(program):
    program.freeze("body", "head", "b")
    program.start()
    for done, following in ("ab", "ba"):
        program.train(7)
        program.freeze(done)
        program.unfreeze(following)
    return program.finish(7)


def freezing_later(program):
    program.start()
    program.train(10)
    program.freeze("body")
    program.finish(1)
    frozen, found = program.values("body"), program.finish(10)
    for before, after in zip(frozen, program.values("body"), strict=True):
        np.testing.assert_allclose(before, after, atol=1e-6)
    return found


def a_new_head(program):
    """It has the shapes of the former one, and in numpy other first values on every worker.

    In PyTorch, those would become the values of rank 0, which ``test_one_start.py`` tests.
    """
    program.start()
    program.train(10)
    is_numpy = program.package.__name__ == "localsgd"
    program.replace("head", seed=1 + program.comm.rank * is_numpy)
    return program.finish(11)


def groups_that_are_edited(program):
    training = program.start("body", "a")
    program.train(6)
    program.add("head")
    program.train(5)
    for group in training.param_groups:
        group["lr"] = 0.02
    program.train(4)
    del training.param_groups[0]
    program.add("b", lr=0.02)
    return program.finish(7)


def flushing_twice_in_every_epoch(program):
    program.start()
    for steps in (0, 8, 3, 6):
        evaluated = program.finish(steps)
        assert all(map(np.array_equal, program.finish(), evaluated))
    return evaluated


def evaluating_the_mean(program):
    training = program.start()
    program.train(7)
    if hasattr(training, "mean"):
        assert len(training.mean()) == 8
    return program.finish(7)


def accumulation_and_a_falling_rate(program):
    training = program.start(rate=lr.cosine(20))
    for _ in range(14):
        training.zero_grad()
        for _ in range(3):
            program.backward(program.batch())
        training.step(micro_batches=3)
    return program.finish()


def closures(program):
    """As in Lightning, whose closure also removes the gradients of the last step."""
    program.freeze("body")
    training = program.start()

    def closure():
        training.zero_grad()
        program.backward(program.batch())

    for step in range(18):
        if step == 7:
            program.unfreeze("body")
            program.freeze("a")
        training.step(closure)
    return program.finish()


def layers_that_some_do_not_use(program):
    training = program.start()
    for _ in range(10):
        training.zero_grad()
        program.backward(program.batch(), adapters="ab"[: program.comm.rank])
        training.step()
    return program.finish()


def two_models(program):
    other = program.another()
    program.start()
    other.start("body", "head")
    for _ in range(7):
        program.train(1)
        other.train(2)
    return program.finish() + other.finish()


def a_skipped_step_with_averaged_state(program):
    training = program.wrap(program.optimizer("AdamW", SHAPES, lr=0.01), state="mean")
    program.train(2)
    if program.comm.rank == 0:
        training.skip_step()
    else:
        program.train(1)
    return program.finish(11)


def uneven_epochs(program):
    training = program.start(rate=lr.cosine(40))
    for epoch in range(3):
        with training.uneven():
            program.train((epoch + 4 * program.comm.rank) % 9)
    return program.values()


def one_worker_stops_early(program):
    with program.start().uneven():
        program.train(3 if program.comm.rank == 0 else 14)
    return program.values()


def an_exception_on_one_worker(program):
    """The others get an error with its reason, and all continue."""
    training = program.start()

    def epoch():
        program.train(3)
        if program.comm.rank == program.comm.size - 1:
            raise OSError("unreadable")

    if program.by_hand:
        program.train(3)
    else:
        with training.uneven():
            pass  # methods that refuse it do so here
        with pytest.raises((OSError, ValueError), match="unreadable"), training.uneven():
            epoch()
    return program.finish(7)


def a_plain_state_dict(program):
    plain = program.optimizer("SGD", SHAPES, lr=0.02)
    program.start().load_state_dict(plain.state_dict())
    return program.finish(10)


def back_to_a_plain_checkpoint(program):
    saved = program.values(), program.optimizer("SGD", SHAPES, lr=0.02).state_dict()
    program.start()
    program.train(10)
    program.load(saved)
    return program.finish(10)


def back_to_the_start(program):
    """As after a search for the learning rate."""
    program.start()
    saved = program.save()
    program.train(10)
    program.load(saved)
    return program.finish(10)


def back_to_the_best_weights(program):
    program.start()
    best = program.finish(5)
    program.train(7)
    program.set_values(best)
    program.training.restart()
    return program.finish(10)


def restarting_after_freezing(program):
    program.start()
    program.train(6)
    program.training.zero_grad()
    program.freeze("body")
    program.training.restart()
    return program.finish(6)


def back_to_before_unfreezing(program):
    program.freeze("body")
    program.start()
    program.train(6)
    saved = program.save()
    program.unfreeze("body")
    program.train(6)
    program.freeze("body")
    program.load(saved)
    return program.finish(10)


def resuming_after_a_group_was_added(program):
    program.start("head", "a")
    program.train(6)
    program.add("body")
    program.train(6)
    resumed = program.another()
    resumed.start("head", "a")
    resumed.add("body")
    resumed.load(program.save())
    return resumed.finish(10)


def resuming_and_adding_a_group(program):
    program.start("head", "a")
    program.train(10)
    resumed = program.another()
    resumed.start("head", "a")
    resumed.load(program.save())
    resumed.add("body")
    return resumed.finish(10)


def resuming_and_freezing(program):
    program.start()
    program.train(10)
    resumed = program.another()
    resumed.start()
    resumed.load(program.save())
    resumed.freeze("body")
    return resumed.finish(10)


def resuming_with_fewer_workers(program):
    """Without the last of several workers, which returns the values of the first."""
    comm, training = program.comm, program.start()
    values = program.finish(10)
    leaves = 0 < comm.rank == comm.size - 1
    resumed = program.another(comm.split(int(leaves)))
    resumed.start()

    def checkpoints(of):
        return closing(of.package.Checkpoints(of.folder, of.parts(), of.comm, when=every(1)))

    if program.by_hand:
        saved = program.of_all(training.state_dict())
        resumed.load((values, resumed.training.resized(saved)))
    else:
        with checkpoints(program) as saves:
            saves.save(10)
        comm.barrier()
        if not leaves:
            with checkpoints(resumed) as saves:
                assert saves.load() == 10
    values = values if leaves else resumed.finish(10)
    of_first = [comm.gather(each.reshape(-1))[0].reshape(each.shape) for each in values]
    return of_first if leaves else values


UNEVEN = dict.fromkeys(("SCAFFOLD", "proportional", *GOSSIP, *ASYNCHRONOUS), r"uneven\(\)")
AVERAGED_STATE = {
    "SCAFFOLD": "must have an? .*SGD",
    **dict.fromkeys((*GOSSIP, *ASYNCHRONOUS), "can only average parameters|no option 'state'"),
}
GOING_BACK = dict.fromkeys(ASYNCHRONOUS, "asynchronous training cannot go back|must be called dir")

# The rows of the table, each with the methods that refuse it and their reasons.
SITUATIONS = {
    head_first: {},
    adapters_in_turn: {},
    freezing_later: {},
    a_new_head: {},
    groups_that_are_edited: {},
    flushing_twice_in_every_epoch: {},
    evaluating_the_mean: {},
    accumulation_and_a_falling_rate: {},
    closures: {},
    layers_that_some_do_not_use: {},
    two_models: {},
    a_skipped_step_with_averaged_state: AVERAGED_STATE,
    uneven_epochs: UNEVEN,
    one_worker_stops_early: UNEVEN,
    an_exception_on_one_worker: UNEVEN,
    a_plain_state_dict: {},
    back_to_a_plain_checkpoint: GOING_BACK,
    back_to_the_start: GOING_BACK,
    back_to_the_best_weights: GOING_BACK,
    restarting_after_freezing: GOING_BACK,
    back_to_before_unfreezing: GOING_BACK,
    resuming_after_a_group_was_added: {},
    resuming_and_adding_a_group: {},
    resuming_and_freezing: {},
    resuming_with_fewer_workers: {},
}


def cells(situations):
    """Parametrizes a test with all cells; `make test` runs each situation with one method."""
    quick = ("StreamingDiLoCo", "DiLoCo")
    expected = pytest.mark.filterwarnings(
        "ignore:Loaded state dict does not contain a step", "ignore:the checkpoint was saved by"
    )
    found = [
        pytest.param(
            (situation, method, refused.get(method)),
            id=f"{situation.__name__}-{method}",
            marks=[expected, *[pytest.mark.long] * (method != quick[index % 2])],
        )
        for index, (situation, refused) in enumerate(situations.items())
        for method in METHODS
    ]
    return pytest.mark.parametrize("cell", found)


def check_cell(kind, cell, hosts, folder):
    situation, method, refusal = cell
    run = partial(run_threads, sum(map(int, hosts.split("+"))), hosts=hosts, deadline_s=20)

    def refuse(comm):
        program = kind(comm, method, folder, by_hand=False)
        with pytest.raises((TypeError, ValueError), match=refusal):
            situation(program)
        if hasattr(program, "training"):
            # A call was refused instead of the constructor, so training must be able to continue.
            program.finish(5)

    if refusal:
        run(refuse)
        return
    found = run(lambda comm: situation(kind(comm, method, folder, by_hand=False)))
    wanted = run(lambda comm: situation(kind(comm, method, folder, by_hand=True)))
    compare(found, wanted)


def compare(found, wanted):
    for own, expected in zip(found, wanted, strict=True):
        assert all(map(np.array_equal, own, found[0]))
        for values, reference in zip(own, expected, strict=True):
            # The references round in another order.
            np.testing.assert_allclose(values, reference, atol=2e-5, equal_nan=False)


def check_lost_worker(kind, method, folder):
    """Worker 1 raises after step 8; worker 0 can read its part of the state."""
    # In a barrier of localsgd, which Survival does not repeat, the others could fail, too.
    all_here = threading.Barrier(3, timeout=20)

    def work(comm, by_hand):
        program, is_lost = kind(comm, method, folder, by_hand=by_hand), comm.rank == 1
        made = program.start()
        if not by_hand:
            kind.package.Survival(made)
        program.train(8)
        # Waits until a round in the background has written its results.
        made.state_dict()
        all_here.wait()
        if by_hand:
            made.averager.lose(comm.split(int(is_lost)))
        elif is_lost:
            raise KeyError
        return program.finish(10)

    found = run_threads(3, work, False, hosts="2+1", fault_tolerant=True)
    wanted = run_threads(3, work, True, hosts="2+1")[::2]
    compare(found, wanted)
