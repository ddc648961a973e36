"""When ``AutoSGD`` chooses, and what measuring and flushing cost, on the simulated clock."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, Buffers, optim, run_threads
from localsgd.comm import Traffic
from localsgd.simulate import simulate
from localsgd.tuning import stopwatch
from localsgd.tuning.forecast import Costs, Trainee, best_local, choose, wait_s
from localsgd.tuning.setting import Setting
from localsgd.tuning.timing import Timing

pytestmark = [pytest.mark.main, pytest.mark.ci]

VALUES = 20_000


def start(comm, **options):
    params = Arena({f"w{i}": np.zeros(VALUES // 4, np.float32) for i in range(4)}, comm)
    return params, AutoSGD(optim.SGD(params, lr=0.01), synchronous=False, **options)


def step(params, training):
    params.grad.flat[:] = params.flat - 1 - training.comm.rank
    training.step()


def link(exact_s):
    """For two workers."""
    return f"wan={32 * VALUES / exact_s:.0f}bit/s,0.1ms"


def test_no_exact_step_is_taken_on_a_very_slow_link_and_a_flush_takes_a_few_rounds():
    def work(comm):
        params, training = start(comm)
        begin_s = comm.computed()
        step(params, training)
        first_s = comm.computed() - begin_s
        training.flush()
        return first_s, comm.computed() - begin_s - first_s, params.flat.copy()

    first, second = simulate(work, workers=2, step_time_s=0.1, network=link(40)).results
    assert first[0] < 40 / 3 and first[1] < 40 / 6
    np.testing.assert_array_equal(first[2], second[2])


def test_a_job_that_resumes_on_a_slower_link_leaves_exact_gradients_at_once():
    def first(comm):
        params, training = start(comm)
        for _ in range(40):
            step(params, training)
        assert training.setting == Setting()
        return training.state_dict()

    def resumed(comm):
        params, training = start(comm)
        training.load_state_dict(saved[comm.rank])
        for _ in range(2):
            step(params, training)
        return training.setting.period

    saved = simulate(first, workers=2, step_time_s=0.02, network=link(1e-4)).results
    assert all(simulate(resumed, workers=2, step_time_s=0.02, network=link(1)).results)


@pytest.mark.long
@pytest.mark.parametrize("exact_s", [0.05, 0.2, 10.0])
def test_it_changes_within_a_minute_if_the_link_becomes_ten_times_slower(exact_s):
    """From exact gradients, from 8 bits, and from rounds in the background."""
    slow_from = 60

    def work(comm):
        params, training = start(comm)
        while training.steps < slow_from:
            step(params, training)
        before, allreduce, begin_s = training.setting, type(comm).allreduce, comm.computed()

        def slowly(group, buffer, op, **options):
            """The same bytes nine more times."""
            for _ in range(9 if op == "mean" else 0):
                codec = options.get("codec")
                count = buffer.size if codec is None else codec.encoded_bytes(buffer.size) // 4
                allreduce(group, np.zeros(count, np.float32), "sum")
            allreduce(group, buffer, op, **options)

        vars(comm)["allreduce"] = lambda *given, **named: slowly(comm, *given, **named)
        while training.setting == before and comm.computed() - begin_s < 70:
            step(params, training)
        return training.setting.severity > before.severity, comm.computed() - begin_s

    is_severer, seconds = simulate(work, workers=2, step_time_s=0.5, network=link(exact_s)).results[
        0
    ]
    assert is_severer and seconds < 60


@pytest.mark.parametrize(("exact_s", "times"), [(20, 2), (70, 2), (150, 3)])
def test_rounds_that_take_longer_than_the_probes_say_get_another_setting(exact_s, times):
    def work(comm):
        (params, training), allreduce = start(comm), comm.allreduce

        def slowly(buffer, op, **options):
            if options.get("label", "").startswith("round"):
                count = (times - 1) * options["codec"].encoded_bytes(buffer.size) // 4
                allreduce(np.zeros(count, np.float32), "sum")
            allreduce(buffer, op, **options)

        vars(comm)["allreduce"] = slowly
        for _ in range(64):
            step(params, training)
        # Whole periods, since a setting may wait for almost all of the allowed time.
        steps, begin_s = 6 * training.setting.period, comm.computed()
        for _ in range(steps):
            step(params, training)
        return steps / (comm.computed() - begin_s)

    assert min(simulate(work, workers=2, step_time_s=1.0, network=link(exact_s)).results) > 0.9


def test_comparing_the_pace_makes_no_local_step_longer_and_survives_a_copy():
    def work(comm):
        (params, training), clock = start(comm), []
        while training.steps < 250:
            step(params, training)
            clock.append(comm.computed())
        while training._auto.rule.plan.chooser._message is None:
            step(params, training)
        copied = deepcopy(training._auto.rule.plan.chooser._message)
        return {*np.diff(clock[50:]).round(1)}, len(copied.of_ranks(None))

    network = f"wan={32 * VALUES / 1.25}bit/s,750ms"
    for seconds, ranks in simulate(work, workers=2, step_time_s=1.0, network=network).results:
        # A round takes 0.75 s and 8.25 bits in 32 of 1.25 s, of which a step hides 1 s.
        assert seconds == {1, 1.1} and ranks == 2


@pytest.mark.parametrize(("burst", "exact_s"), [(4, 0.015), (8, 0.05)])
def test_a_loader_that_delivers_in_bursts_counts_with_its_mean_time(burst, exact_s):
    def work(comm):
        params, training = start(comm)
        for _ in range(40):
            step(params, training)
        return training.line

    stall_s = {4: 1.18, 8: 8.0}[burst]
    stalls = {(rank, number): stall_s for rank in (0, 1) for number in range(1, 40, burst)}
    found = simulate(work, workers=2, step_time_s=0.005, network=link(exact_s), stragglers=stalls)
    assert found.results == ["AutoSGD(optimizer, settings={})"] * 2


def test_two_optimizers_divide_the_link_and_get_no_outer_momentum_as_possible_opponents():
    def work(comm, count):
        trainings = [start(comm) for _ in range(count)]
        for _ in range(2):
            begin_s = comm.computed()
            for each in 100 * trainings:
                step(*each)
        return [it.setting for _, it in trainings], comm.computed() - begin_s

    ((alone,), _), (both, seconds) = (
        simulate(partial(work, count=it), workers=2, step_time_s=1.0, network=link(400)).results[0]
        for it in (1, 2)
    )
    assert alone.outer_momentum > 0 and [it.outer_momentum for it in both] == [0, 0]
    assert all(it.period > 1.7 * alone.period for it in both) and seconds < 115


def test_a_first_guess_is_corrected_after_few_steps_if_it_missed_the_computation():
    """The second optimizer begins its first step at once, since its gradient is already there."""

    def work(comm):
        step(*start(comm))
        params, training = start(comm)
        for _ in range(12):
            step(params, training)
        return [it.period for it in training._auto.rule.plan.past.values()], training.setting

    periods, setting = simulate(work, workers=2, step_time_s=1.0, network=link(400)).results[0]
    assert periods[0] > 10_000 and setting.period < 60 and setting.outer_momentum > 0


def test_waiting_for_rare_rounds_does_not_count_as_computation():
    """Headers make the rounds of a tiny model take far longer than its bytes predict."""

    def work(comm):
        params = Arena({f"w{i}": np.zeros(16, np.float32) for i in range(4)}, comm)
        training = AutoSGD(optim.SGD(params, lr=0.01), synchronous=False)
        chooser = training._auto.rule.plan.chooser
        for _ in range(600):
            step(params, training)
        return max(timing.bare_s for timing in chooser.choice.table.values())

    found = simulate(work, workers=2, step_time_s=0.1, network="wan=2kbit/s,1ms").results[0]
    assert found == pytest.approx(0.1, rel=0.01)


@pytest.mark.parametrize(
    ("speed", "steps", "seconds"), [(0.25, 30, "4"), (1 / 1.4, 120, "1.4"), (1 / 1.2, 120, None)]
)
def test_a_slower_worker_is_named_once_with_the_remedy(caplog, speed, steps, seconds):
    def work(comm):
        params, training = start(comm)
        for _ in range(steps):
            step(params, training)

    simulate(work, workers=2, step_time_s=1.0, network=link(0.01), speeds=[1, speed])
    warnings = [it.partition(", which")[0] for it in caplog.messages if "by_speed=True" in it]
    assert warnings == [f"a step takes {seconds} s on rank 1 and 1 s on others"] * bool(seconds)


def test_large_buffers_are_averaged_so_rarely_that_they_take_a_twentieth_of_the_time():
    def work(comm):
        buffers = Buffers({"queue": np.zeros(2 * VALUES, np.float32)}, comm=comm)
        params, training = start(comm, buffers=buffers)
        step(params, training)
        return training.setting.buffer_period

    found = simulate(work, workers=2, step_time_s=1.0, network=link(50)).results[0]
    assert found == pytest.approx(2 * 50 * 18, rel=0.1)


def test_the_rule_counts_optimizer_state_and_the_route_of_gradients():
    slow = Costs(step_s=1, exact_s=10, compressed_s=0.5, state_s=10)
    assert best_local(slow, Trainee(), 0.1).period >= 90
    # 8 bits go through the host, where they would take longer than exact ones between devices.
    linked = Costs(step_s=1, exact_s=0.6, compressed_s=0.01, direct_s=0.2, copy_s=0.1)
    assert choose(linked, Trainee(exact_share=1), 0.1) == Setting()


def test_buffers_are_averaged_every_hundred_synchronous_steps():
    def work(comm):
        buffers, seen = Buffers({"seen": np.zeros(1)}, comm=comm), []
        params, training = start(comm, buffers=buffers, settings={})
        for _ in range(101):
            buffers["seen"] += comm.rank
            step(params, training)
            seen.append(buffers["seen"].item())
        return seen[98:]

    assert run_threads(2, work) == [[0, 50, 50], [99, 50, 51]]


def test_a_short_flush_takes_the_extrapolation_back_once_and_the_next_step_restores_it():
    """Every period moves the mean by 1, so with momentum 0.5 a round moves it by 2 in the end."""

    def work(comm, flushes):
        params = Arena({"w": np.zeros(512, np.float32)}, comm)
        setting = {"period": 2, "bits": 8, "outer_momentum": 0.5, "short_flush": True}
        training, seen = AutoSGD(optim.SGD(params, lr=0.5), settings={0: setting}), []
        while training.steps < 40:
            params.grad.flat[:] = -2 * comm.rank
            training.step()
            for _ in range(flushes if training.steps == 2 else 0):
                training.flush()
                seen.append(params.flat[0])
        return seen, params.flat[0]

    (_, wanted), _ = run_threads(2, work, 0, hosts="1+1")
    for seen, last in run_threads(2, work, 2, hosts="1+1"):
        assert seen == pytest.approx([1, 1], abs=0.01) and last == pytest.approx(wanted, abs=0.05)


def test_time_that_collectives_take_from_the_core_counts_as_waiting(monkeypatch):
    """In a step of 10 s, the thread is queued for 5 s, others compute for 3, collectives take 4."""
    clocks = {"now": 0.0, "queued": 0, "others": 0.0}
    comm = Mock(simulated=False, traffic=Traffic(), now=float, computed=lambda: clocks["now"])
    monkeypatch.setattr(stopwatch, "_queued_s", lambda: clocks["queued"])
    clock = Mock(process_time=lambda: clocks["others"], thread_time=float)
    monkeypatch.setattr(stopwatch, "time", clock)
    watch = stopwatch.Stopwatch(comm)
    watch.clear(Setting(bits=4))
    watch.start()
    clocks.update(now=10.0, queued=5, others=3.0)
    comm.traffic = Traffic(seconds=4.0)
    with watch.waiting():
        clocks.update(now=12.0, queued=6, others=4.0)
        comm.traffic = Traffic(seconds=6.0)
    watch.stop()
    assert [*watch.laps] == [(12.0, 7.0, 5.0, 0.0)]


def test_ranks_that_come_last_in_different_passes_of_a_step_wait_only_for_the_link():
    """Each has a batch of 1 s and one of 3 s, and an average takes 0.125 s."""

    def summary(batches):
        spans = []
        comm = Mock(now=float, computed=lambda: sum(spans))
        watch = stopwatch.Stopwatch(comm)
        for _ in range(3):
            watch.start()
            for batch_s in batches:
                spans.append(batch_s)
                with watch.waiting():
                    spans.append(3.125 - batch_s)
            watch.stop()
        return watch.summary()

    assert Timing.of([summary([1, 3]), summary([3, 1])], Setting()).wait_s == 0.25


def test_one_long_step_that_waits_for_half_as_long_is_enough_for_a_choice():
    def work(comm):
        training = AutoSGD(
            optim.SGD(Arena({"w": np.zeros(100_000, np.float32)}, comm), 0.1), synchronous=False
        )
        for _ in range(2):
            training.step()
        return training.setting

    found = simulate(work, workers=2, step_time_s=4.0, network="wan=1.6Mbit/s,1ms").results
    assert found == [Setting(bits=8)] * 2


def test_gradients_in_8_bits_cost_at_least_their_processor_time_and_what_they_have_waited():
    """They have 8.25 bits in 32, of which the pass hides half."""
    hidden = Costs(step_s=1, exact_s=1, compressed_s=0.1, averages=0.5)
    assert wait_s(Setting(bits=8), hidden, Trainee()) == 8.25 / 64
    for costs in (replace(hidden, compressed_s=0.3), replace(hidden, int8_wait_s=0.3)):
        assert wait_s(Setting(bits=8), costs, Trainee()) == 0.3


@pytest.mark.parametrize(("first_s", "first"), [(8.0, Setting(bits=8)), (20.0, Setting())])
def test_a_choice_from_the_first_steps_of_a_slow_worker_is_checked_soon(first_s, first):
    """Exact gradients take 1.5 s, and those in 8 bits 0.4 s: both too much for steps of 1 s."""

    def work(comm):
        (params, training), settings = start(comm), []
        for _ in range(6):
            params.grad.flat[:] = comm.rank
            training.step()
            settings.append(training.setting)
        return settings

    slow = {(1, step): first_s - 1 for step in (1, 2)}
    found = simulate(work, workers=2, step_time_s=1.0, network=link(1.5), stragglers=slow).results
    # A trial of compressed gradients begins with two steps that are not timed.
    assert found[0][1] == first and found[0][3 + 2 * bool(first.bits)].period == 8
