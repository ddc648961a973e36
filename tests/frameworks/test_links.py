"""The benchmark of links: how it tunes the baselines, and turns runs into speedups."""

from __future__ import annotations

import math

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.links import checks, clock, runs, sides
from benchmarks.links.clock import PassClock
from benchmarks.links.curve import Curve
from benchmarks.links.overhead import overhead
from benchmarks.links.race import finished_ratios, outcomes, race
from benchmarks.links.runs import PUBLISHED, Results, Run
from benchmarks.links.sides import Side, Training
from benchmarks.links.task import SCRATCH
from benchmarks.links.tuning import Tuning

TASK = SCRATCH._replace(steps=512, batch=32, first_lr=3e-3)


class Invented(Results):
    """The best learning rate is 0.001, and each doubling of the period loses 5 % of the samples."""

    def measure(self, trainings):
        assert all(training.seed not in sides.SEEDS for training in trainings)
        return [Run(self.loss_of(training.side, training.steps)) for training in trainings]

    def loss_of(self, side, steps):
        samples = steps * (side.batch or TASK.batch) * 0.95 ** math.log2(side.period or 1)
        return 20 - math.log(samples) + math.log(side.lr / 1e-3) ** 2


@pytest.mark.parametrize(
    ("loss", "seconds", "is_covered"),
    [(3.5, 20, True), (2.75, 60, True), (4.5, 5, False), (2.25, 135, False), (math.inf, 0, False)],
)
def test_one_machine_is_interpolated_between_schedules_that_pay(loss, seconds, is_covered):
    curve = Curve([(40, 3.0), (10, 4.0), (50, 3.1), (90, 2.5)])
    assert curve.cost_of(loss) == pytest.approx(seconds)
    assert curve.covers(loss) == is_covered


def test_each_link_gets_its_best_period_up_to_one_final_average(tmp_path):
    # Doubling a period p pays if 0.95 * (1 + c / p) > 1 + c / (2 * p), or p < 9 * c. A round costs
    # c = 4.5, 16.5 and 64.5 steps.
    winners = Tuning(TASK, Invented(tmp_path / "results")).baseline(sides.POST_LOCAL)
    assert winners == {
        ratio: Side(sides.POST_LOCAL, 1e-3, period=period)
        for ratio, period in {4: 64, 16: 256, 64: 512}.items()
    }


def test_torchft_has_a_delay_only_if_it_keeps_a_part_of_those_steps(tmp_path):
    results = Invented(tmp_path / "results")
    Tuning(TASK, results).baseline(sides.TORCHFT)
    delayed = [training.side for training in results.stored if training.side.delay]
    assert delayed
    assert all(side.alpha and side.delay < side.period / side.fragments for side in delayed)


def test_torchft_gets_a_lower_rate_with_more_momentum_if_only_both_together_help(tmp_path):
    class WithRidge(Invented):
        def loss_of(self, side, steps):
            is_on_ridge = side.lr == 5e-4 and side.outer_momentum == 0.6
            return super().loss_of(side, steps) - 2 * is_on_ridge

    winner = Tuning(TASK, WithRidge(tmp_path / "results")).baseline(sides.TORCHFT)[4]
    assert (winner.lr, winner.outer_momentum) == (5e-4, 0.6)


def test_tuning_continues_from_its_file_without_training_again(tmp_path, monkeypatch):
    first = Tuning(TASK, Invented(tmp_path / "results")).baseline(sides.TORCHFT)
    monkeypatch.delattr(Results, "measure")
    assert Tuning(TASK, Results(tmp_path / "results")).baseline(sides.TORCHFT) == first


def test_a_slow_phase_of_the_machine_does_not_change_the_bare_step(tmp_path):
    class WithSlowStart(Results):
        def measure(self, trainings):
            return [Run(step_s=each.side.batch * (2 if each.seed < 4 else 1)) for each in trainings]

    assert WithSlowStart(tmp_path / "results").bare_s(TASK) == 16


def test_times_from_two_kinds_of_processor_are_not_mixed(tmp_path, monkeypatch):
    monkeypatch.delattr(runs, "prepare")
    results = Results(tmp_path / "results")
    training = Training(TASK.name, Side(sides.DDP, 1e-3), 512, seed=1)
    results.stored[training] = Run(3.0, 10, processor="an abacus")
    with pytest.raises(SystemExit, match="has times from an abacus"):
        results.runs([training._replace(seed=2)])


def test_the_published_results_have_the_whole_tuning(monkeypatch):
    monkeypatch.delattr(Results, "measure")
    tuning = Tuning(SCRATCH, Results(PUBLISHED))
    assert tuning.one_machine() == Side(sides.ONE_MACHINE, 5e-3, batch=16)
    assert tuning.baseline(sides.POST_LOCAL)[16] == Side(sides.POST_LOCAL, 3e-3, period=256)


@pytest.fixture
def spend(monkeypatch):
    """Advances an invented processor time, which stands still otherwise."""
    spent = []
    monkeypatch.setattr(clock, "thread_time", lambda: sum(spent))
    return spent.append


@pytest.fixture
def group_of_one(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.mark.usefixtures("group_of_one")
def test_a_pass_has_the_work_of_the_model_and_the_loss_but_none_of_a_wrapper(spend):
    class Costly(torch.autograd.Function):
        @staticmethod
        def forward(context, values):
            context.save_for_backward(values)
            spend(1)
            return values.square()

        @staticmethod
        def backward(context, grad):
            (values,) = context.saved_tensors
            spend(2)
            return 2 * values * grad

    class Layer(nn.Linear):
        def forward(self, inputs):
            return Costly.apply(super().forward(inputs))

    buckets = []

    def communicate(state, bucket):
        buckets.append(bucket.index())
        spend(100)
        torch.autograd.Variable._execution_engine.queue_callback(lambda: spend(100))
        future = torch.futures.Future()
        future.set_result(bucket.buffer())
        return future

    model = nn.Sequential(Layer(2, 2), Layer(2, 2))
    pass_clock = PassClock(model)
    ddp = DistributedDataParallel(model, bucket_cap_mb=1e-6)
    ddp.register_comm_hook(None, communicate)
    ddp.register_forward_pre_hook(lambda *arguments: spend(100))
    ddp.register_forward_hook(lambda *arguments: spend(100))
    for param in model.parameters():
        param.register_post_accumulate_grad_hook(lambda param: spend(100))
    for _ in range(2):
        pass_clock.run_pass(ddp, torch.ones(1, 2), lambda output: Costly.apply(output).sum())
        spend(100)
    assert max(buckets) > 0
    assert pass_clock.passes_s == [9, 9]


def test_the_clock_does_not_change_the_gradients():
    model = nn.Sequential(nn.Linear(3, 4), nn.GELU(), nn.Linear(4, 2))
    inputs = torch.arange(6.0).view(2, 3)
    expected = torch.autograd.grad(model(inputs).norm(), [*model.parameters()])
    PassClock(model).run_pass(model, inputs, torch.norm)
    assert all(map(torch.equal, (param.grad for param in model.parameters()), expected))


def test_a_run_counts_in_passes_of_its_slower_host():
    assert Run(seconds=30, pass_s=[0.25, 0.5]).passes == 60


@pytest.mark.parametrize(("seconds", "is_kept"), [(20.5, True), (21, False)])
def test_repetitions_must_agree_in_passes_but_not_in_seconds(seconds, is_kept):
    training = Training(TASK.name, Side(sides.WRAP, 1e-3), 8, seed=1)
    measured = [Run(seconds=10, pass_s=[1]), Run(seconds=seconds, pass_s=[2])]
    (goal,) = checks.repetitions(training, measured).goals
    assert goal.kept == is_kept


@pytest.mark.parametrize(("pass_s", "is_kept"), [(2, True), (2.5, False)])
def test_a_busy_loop_must_not_fall_into_the_passes(pass_s, is_kept):
    training = Training(TASK.name, Side(sides.WRAP, 1e-3), 8, seed=1, busy_s=0.5)
    busy = Run(seconds=24, pass_s=[pass_s])
    (goal,) = checks.busy_loop(training, busy, [Run(seconds=10, pass_s=[1])]).goals
    assert goal.kept == is_kept


def test_the_overhead_of_wrap_is_counted_in_passes_against_one_final_average(monkeypatch):
    def measure(self, trainings):
        (training,) = trainings
        if training.side.method == sides.LOCAL_STEPS:
            return [Run(seconds=1.25 * training.steps, pass_s=[1])]
        assert training.side.period == training.steps
        return [Run(seconds=2 * training.steps, pass_s=[2])]

    monkeypatch.setattr(Results, "measure", measure)
    goals = overhead(Results(PUBLISHED)).goals
    assert {goal.setting: goal.measured for goal in goals} == {
        "from scratch, 16": 1.25,
        "fine-tuning, 4": 1.25,
    }


def test_a_run_is_compared_in_passes_with_one_machine_that_had_the_same_seed(tmp_path):
    class WithCheaperRows(Results):
        def measure(self, trainings):
            assert all(each.has_bare_copy and each.side.batch == 64 for each in trainings)
            return [Run(over_bare=[2.5]) for _ in trainings]

    results = WithCheaperRows(tmp_path / "results")

    def add(side, steps, seed, ratio, run):
        results.stored[Training(TASK.name, side, steps, seed, ratio)] = run

    single = Side(sides.ONE_MACHINE, 1e-3, batch=64)
    ddp = Side(sides.DDP, 1e-3)
    for seed in sides.SEEDS:
        # They take 4 and 16 of their own passes, which are 10 and 40 of a host.
        add(single, 256, seed, 0, Run(4.0, 12 * seed, pass_s=[3]))
        add(single, 1024, seed, 0, Run(3.0, 16 * seed, pass_s=[1]))
        add(Side(sides.WRAP, 1e-3), 512, seed, 16, Run(3.5, 20, pass_s=[2, 1]))
        add(ddp, 512, seed, 0, Run(3.0, 25, pass_s=[1, 1]))
    # Its other 492 steps bring it to 1,000 passes.
    add(ddp, sides.TIMED_STEPS, 1, 16, Run(seconds=8, step_s=1, pass_s=[0.5, 0.5]))
    table = outcomes(TASK, results)
    assert [each.speedup for each in table[16, sides.WRAP]] == pytest.approx([2, 4, 6])
    assert [each.speedup for each in table[16, sides.DDP]] == pytest.approx([0.04, 0.08, 0.12])
    assert table[16, sides.DDP][0].is_estimate and not table[16, sides.WRAP][0].is_estimate


def test_a_time_without_passes_is_measured_again(tmp_path):
    class WithoutPasses(Results):
        def measure(self, trainings):
            return [Run(3.0, seconds=10)]

    training = Training(TASK.name, Side(sides.WRAP, 1e-3), 512, seed=1, ratio=16)
    WithoutPasses(tmp_path / "results").runs([training])
    assert Results(tmp_path / "results").stored == {}


def test_a_race_that_is_out_of_time_continues_from_its_file(tmp_path):
    class Timed(Invented):
        def measure(self, trainings):
            times = {"seconds": 1, "step_s": 1, "pass_s": [1], "over_bare": [1]}
            return [Run(self.loss_of(each.side, each.steps), **times) for each in trainings]

    with pytest.raises(SystemExit, match="repeat the command"):
        race(TASK, Timed(tmp_path / "results", limit_s=0))
    results = Timed(tmp_path / "results")
    race(TASK, results, 16)
    assert finished_ratios(TASK, results) == (16,)
    race(TASK, results)
    assert finished_ratios(TASK, results) == (4, 16, 64)
    race(TASK, Timed(tmp_path / "results", limit_s=0))
