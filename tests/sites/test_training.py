"""What sites compute, and how they share rounds and data."""

import logging
import math
import threading
import tracemalloc
from functools import partial
from itertools import chain

import ml_dtypes
import numpy as np
import pytest
from numpy.random import default_rng

from localsgd import (
    Arena,
    Buffers,
    SharedDiLoCo,
    Variance,
    codecs,
    lr,
    optim,
    outer,
    run_threads,
    solo,
)
from localsgd.comm import native
from localsgd.outer import Anchor
from localsgd.sites import Data, averager, lot, site
from support.kernels import builds
from support.site_jobs import (
    PLAIN,
    assert_once_per_epoch,
    count_samples,
    entries,
    finish,
    in_threads,
    merges,
    puppet,
    simulated,
)
from support.watchdog import WAIT_S
from testbed.sites import Clock, Memory, Puppet, Watched, count, run_together, tally


@pytest.fixture
def messages():
    found, handler = [], logging.Handler()
    handler.emit = lambda record: found.append(record.getMessage())
    logging.getLogger("localsgd").addHandler(handler)
    yield found
    logging.getLogger("localsgd").removeHandler(handler)


def constant(store, clock, gradient, samples, *, batch=1, size=3, dtype=np.float32, **options):
    """A site whose steps subtract ``gradient``."""
    params = Arena({"w": np.zeros(size, dtype)}, solo())
    training = SharedDiLoCo(optim.SGD(params, lr=1.0), store, 4, **{"compress": None, **options})
    batches = training.batches(samples, batch)
    made = Puppet(training, batches, lambda _: np.copyto(params.grad["w"], gradient), clock)
    made.params = params
    return made


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.main
@simulated
def test_rounds_take_nesterov_steps_with_the_mean_weighted_by_samples(dtype):
    store, clock, gradients = Memory(), Clock(), {1: 1.0, 2: -3.0}
    sites = [
        constant(store, clock, gradients[n], 200, batch=2 * n, dtype=dtype, outer_momentum=0.5)
        for n in (1, 2)
    ]
    finish(sites, clock)
    model = momentum = 0.0
    for merge in merges(store):
        total = sum(samples for _, samples, _ in merge.took)
        # The last steps of a site may be smaller, so its steps are rounded up.
        delta = sum(-(-s // (2 * n)) * gradients[n] * s / (total or 1) for n, s, _ in merge.took)
        momentum = 0.5 * momentum + delta if merge.outer else momentum
        model -= 0.7 * (delta + 0.5 * momentum) if merge.outer else delta
    assert sum(merge.outer for merge in merges(store)) >= 5
    np.testing.assert_allclose(sites[0].params["w"], model, rtol=1e-5)
    assert sites[0].params["w"].tolist() == sites[1].params["w"].tolist()


@simulated
def test_a_short_round_takes_no_outer_step():
    store, clock = Memory(), Clock()
    only = constant(store, clock, 1.0, 1)
    finish([only], clock)
    assert only.params["w"].tolist() == [-1, -1, -1]


@simulated
def test_an_adaptive_outer_optimizer_continues_from_a_snapshot(monkeypatch):
    monkeypatch.setattr(site, "SNAPSHOT_EVERY", 2)
    store, clock = Memory(), Clock()
    first = constant(store, clock, 1.0, 80, outer=outer.Adam(0.1))
    run_together([first], clock, lambda: first.training.rounds >= 5)
    second = constant(store, clock, 1.0, 80, outer=outer.Adam(0.1))
    finish([first, second], clock)
    assert first.params["w"].tolist() == second.params["w"].tolist()
    # With a steady gradient, Adam's steps are about as long as its rate.
    assert -0.3 < first.params["w"][0] / len(merges(store)) < -0.03


@pytest.mark.parametrize("codec", [codecs.E3M0(), codecs.TwoBit(), codecs.Sign()])
@simulated
def test_what_a_codec_loses_is_sent_later(codec):
    store, clock, gradient = Memory(), Clock(), np.linspace(0.5, 1.0, 8, dtype=np.float32)
    only = constant(store, clock, gradient, 400, size=8, **{**PLAIN, "compress": codec})
    finish([only], clock)
    # Without error feedback, some values would be off by a quarter.
    np.testing.assert_allclose(only.params["w"], -400 * gradient, rtol=0.08)


@simulated
def test_the_mergers_rounding_is_sent_later():
    """The updates are exact in 4 bits, and their mean is not."""
    store, clock, options = Memory(), Clock(), {**PLAIN, "compress": codecs.E3M0()}
    sites = [constant(store, clock, g, 800, size=2, **options) for g in ([1, 1], [1, 0.25])]
    finish(sites, clock)
    first, second = sites[0].params["w"]
    assert second / first == pytest.approx(0.625, abs=0.02)


@simulated
def test_a_model_of_several_dtypes_travels_in_pieces_and_frozen_parameters_stay(monkeypatch):
    monkeypatch.setattr(averager, "BLOCK", 16)
    monkeypatch.setattr(averager, "PIECE", 2)
    store, clock, sites = Memory(), Clock(), []
    for _ in range(2):
        wide = Arena({"a": np.zeros(37), "frozen": np.ones(3), "b": np.zeros(21)}, solo())
        narrow = Arena({"c": np.zeros(40, ml_dtypes.bfloat16)}, wide.comm)
        groups = wide.subset(["a", "b"]), narrow, wide.subset(["frozen"])
        inner = optim.SGD([{"params": it} for it in groups], lr=1.0)
        inner.param_groups.pop()
        training = SharedDiLoCo(inner, store, 4, keep=True, **{**PLAIN, "compress": codecs.Sign()})

        def gradient(_, arenas=(wide, narrow)):
            for arena in arenas:
                arena.grad.flat[...] = 1

        sites.append(Puppet(training, training.batches(32, 1), gradient, clock))
    finish(sites, clock)
    assert wide["frozen"].tolist() == [1, 1, 1]
    moved = {*wide["a"].tolist(), *wide["b"].tolist()}
    assert max(moved) < -12 and max(moved) - min(moved) < 1e-4
    np.testing.assert_allclose(narrow["c"].astype(float), min(moved), rtol=0.03)
    assert {key.rpartition("-")[2] for key in store.keys("merges")} == {"0", "1", "2", "3"}


@pytest.mark.parametrize("period", [4, "auto"])
@pytest.mark.long
@simulated
def test_kernels_and_threads_give_the_bits_of_numpy(period, monkeypatch):
    def model(threads, kernels):
        monkeypatch.setenv("LOCALSGD_THREADS", threads)
        monkeypatch.setattr(native, "kernels", kernels)
        store, clock, sites = Memory(), Clock(), []
        for seed in range(2):
            params, draw = Arena({"w": np.zeros(400_003, np.float32)}, solo()), default_rng(seed)
            training = SharedDiLoCo(optim.Adam(params, lr=0.1), store, period)
            fill = partial(draw.standard_normal, None, np.float32, params.grad.flat)
            sites.append(Puppet(training, training.batches(48, 1), lambda _, it=fill: it(), clock))
        finish(sites, clock)
        return params.flat.tobytes()

    wanted = model("1", None)
    monkeypatch.setattr(Anchor, "__call__", only_without_outer_step(Anchor.__call__))
    assert model("3", builds()[-1]) == wanted


def only_without_outer_step(call):
    def checked(anchor, *others):
        assert anchor.rule is None
        call(anchor, *others)

    return checked


@simulated
def test_buffers_are_merged_by_their_rules_and_reach_a_later_site():
    store, clock = Memory(), Clock()

    def make(mean, top):
        params = Arena({"w": np.zeros(1)}, solo())
        start = {"mean": np.zeros(1), "var": np.ones(1), "top": np.array(0), "own": np.array(top)}
        buffers = Buffers(start, {"var": Variance(mean="mean"), "own": "keep"}, solo())
        training = SharedDiLoCo(optim.SGD(params, lr=1.0), store, 4, buffers=buffers)

        def observe(_):
            buffers["mean"], buffers["var"], buffers["top"] = [mean], [1.0], top

        return Puppet(training, training.batches(400, 1), observe, clock)

    sites = [make(0.0, 3), make(4.0, 7)]
    run_together(sites, clock, lambda: len(merges(store)) == 3)
    assert len({samples for _, samples, _ in merges(store)[-1].took}) == 1
    late = make(0.0, 1)
    late.turn()
    late.step()
    found = {name: values.item() for name, values in late.training.buffers.items()}
    assert found == {"mean": 2.0, "var": 5.0, "top": 7, "own": 1}


@simulated
def test_a_late_site_continues_the_rate_of_the_run():
    store, clock, rate = Memory(), Clock(), lr.linear(200, 1.0, 0.0)
    first = puppet(store, clock, 200, rate=rate)
    run_together([first], clock, lambda: first.training.merged_samples >= 100)
    late = puppet(store, clock, 200, rate=rate)
    run_together([late], clock, lambda: late.training.steps == 1)
    merged = first.training.merged_samples
    assert late.training.param_groups[0]["lr"] == pytest.approx(1 - merged / 200)
    # Its own 2 samples, and as many for the other site.
    assert late.training.progress == (merged + 4) / 200


@simulated
def test_a_slow_site_gives_fewer_steps_and_nobody_waits():
    store, clock = Memory(), Clock()
    sites = [puppet(store, clock, 2000, period=16, step_s=it) for it in (1.0, 1.0, 4.0)]
    finish(sites, clock)
    assert sites[0].training.steps / sites[2].training.steps == pytest.approx(4, rel=0.1)
    assert clock.now < 1.1 * 1000 / 2.25
    assert_once_per_epoch(store, [it.trained for it in sites], sites[2].params["seen"])


@simulated
def test_a_site_that_pauses_for_long_is_dropped_once_and_joins_again():
    store, clock = Memory(), Clock()
    sites = [puppet(store, clock, 600, lost_after_s=5.0) for _ in range(2)]
    run_together(sites, clock, lambda: clock.now > 10)
    sites[1].step, step = lambda: None, sites[1].step
    run_together(sites, clock, lambda: clock.now > 150)
    sites[1].step = step
    finish(sites, clock)
    assert sum(entry.join is not None for entry in entries(store)) == 3
    assert_once_per_epoch(store, [it.trained for it in sites], sites[1].params["seen"])


@simulated
def test_a_site_whose_download_is_slower_than_the_run_starts_again_from_a_newer_snapshot(
    monkeypatch,
):
    monkeypatch.setattr(site, "SNAPSHOT_EVERY", 2)
    store, clock, overtaken = Memory(), Clock(), []
    fast = puppet(store, clock, 400)
    run_together([fast], clock, lambda: len(merges(store)) == 3)

    def slowly(request, key, call):
        if key.startswith("merges/") and not overtaken:
            overtaken.append(key)
            run_together([fast], clock, lambda: len(merges(store)) == 9)
        return call()

    late = puppet(Watched(store, slowly), clock, 400)
    finish([late, fast], clock)
    assert overtaken[0] not in store.keys("merges") and late.training.steps
    assert_once_per_epoch(store, [fast.trained, late.trained], late.params["seen"])


@simulated
def test_the_store_keeps_two_snapshots_and_the_merges_after_the_older_one():
    store, clock = Memory(), Clock()
    finish([puppet(store, clock, 1600) for _ in range(2)], clock)
    last = len(merges(store))
    older = (last - 1) // 32 * 32
    assert older >= 64 and not store.keys("updates") and not store.keys("probes")
    assert sorted(int(key[10:20]) for key in store.keys("snapshots")) == [older, last]
    assert min(int(key[7:17]) for key in store.keys("merges")) == older + 1


@simulated
def test_a_new_site_says_that_it_waits_for_a_dead_one_and_then_trains_its_samples(messages):
    store, clock = Memory(), Clock()
    sites = [puppet(store, clock, 8) for _ in range(2)]
    run_together(sites[:1], clock, lambda: clock.now > 2)
    finish(sites[1:], clock)
    assert messages.count("waiting for the samples of site 1, until it is lost") == 1
    assert 60 < clock.now < 90
    assert_once_per_epoch(store, [it.trained for it in sites], sites[1].params["seen"])


@simulated
def test_a_site_without_the_store_stops_after_its_lot():
    store, clock = Memory(), Clock()
    only = puppet(store, clock, 400)
    only.turn()
    for _ in range(100):
        only.step()
    assert only.training.steps == 2


def test_jobs_that_start_at_once_from_other_values_end_with_one_model(tmp_path):
    def job(value):
        training, params = tally(tmp_path, 50, period=4)
        params["seen"] += value
        for _ in training.batches(50, 2):
            training.step()
        return set(params["seen"].tolist())

    first, *others = in_threads(*(partial(job, value) for value in (1, 2, 3)))
    assert first in ({1}, {2}, {3}) and others == [first, first]


def test_sites_of_several_ranks_and_other_batch_sizes_train_each_sample_once(tmp_path):
    def job(ranks, batch):
        body = partial(count_samples, store=tmp_path, samples=203, batch=batch, epochs=2)
        return run_threads(ranks, body, deadline_s=WAIT_S)

    found = in_threads(partial(job, 3, 2), partial(job, 1, 7), partial(job, 2, 1))
    assert len({model.tobytes() for ranks in found for model, _ in ranks}) == 1
    assert found[0][0][0].min() > 0


def test_the_ranks_of_a_site_count_like_workers_and_a_job_resumes_after_close(tmp_path, messages):
    body = partial(count_samples, store=tmp_path, samples=60, batch=2)
    (stopped, first), (other, _) = run_threads(2, partial(body, stop_after=5), deadline_s=WAIT_S)
    assert sorted(stopped.tolist()) == [0.0] * 40 + [0.5] * 20 and (stopped == other).all()
    model, second = body(solo())
    assert sorted(model.tolist()) == [0.5] * 20 + [1.0] * 40
    assert_once_per_epoch(tmp_path, [first, second])
    again, nothing = body(solo())
    assert (again == model).all() and not nothing and "only loads its model" in messages[-1]


def test_a_loop_continues_after_a_break_with_accumulated_and_skipped_steps(tmp_path):
    (training, params), batches = tally(tmp_path, 23, period=2), []
    while training.progress < 1 or training.merged_samples < 23:
        for number, indices in enumerate(training.batches(23, 2, accumulate=2, shuffle=False)):
            batches.append(indices.tolist())
            params.grad["seen"][indices] -= 1
            if number % 2:
                training.skip_step() if 0 in batches[-2] else training.step()
                training.flush()
                break
    assert batches == [[n, n + 1] for n in range(0, 22, 2)] + [[22]]
    assert params["seen"].tolist() == [0] * 4 + [1] * 19


@simulated
def test_recorded_samples_are_the_weights():
    store, clock = Memory(), Clock()
    sites = [constant(store, clock, it, 200, **PLAIN) for it in (1.0, 5.0)]
    for each, tokens in zip(sites, (3, 1), strict=True):
        step = each.training.step
        each.training.step = partial(
            lambda it, n, step: (it.record_samples(n), step()), each.training, tokens, step
        )
    finish(sites, clock)
    wanted = 0.0
    for merge in merges(store):
        steps = {1: 0, 2: 0} | {number: samples for number, samples, _ in merge.took}
        wanted -= (3 * steps[1] ** 2 + 5 * steps[2] ** 2) / (3 * steps[1] + steps[2] or 1)
    np.testing.assert_allclose(sites[0].params["w"], wanted, rtol=1e-5)


def test_metrics_count_the_bytes_of_the_store_and_the_optimizer_state_can_be_saved(tmp_path):
    params = Arena({"w": np.zeros(1000, np.float32)}, solo())
    training = SharedDiLoCo(optim.AdamW(params, lr=0.1), tmp_path, 4, keep=True)
    for _ in training.batches(40, 1):
        params.grad["w"] += 1
        training.step()
    stored = sum(path.stat().st_size for path in tmp_path.glob("*/*"))
    assert stored < training.metrics()["localsgd/sent_bytes"] < stored + 30_000
    other = Arena({"w": np.zeros(1000, np.float32)}, solo())
    resumed = SharedDiLoCo(optim.AdamW(other, lr=0.1), tmp_path, 4, keep=True)
    resumed.load_state_dict(training.state_dict())
    assert not list(resumed.batches(40, 1))
    assert resumed.steps == 40 and (other["w"] == params["w"]).all()


def test_a_second_loop_over_a_run_of_one_epoch_is_refused(tmp_path):
    training, _ = tally(tmp_path, 4)
    for _ in training.batches(4, 2):
        training.step()
    with pytest.raises(ValueError, match="pass their number as epochs="):
        next(training.batches(4, 2))


def test_a_second_loop_over_a_finished_run_names_epochs(tmp_path, messages):
    training, _ = tally(tmp_path, 4)
    for _ in range(2):
        for _ in training.batches(4, 2, epochs=2):
            training.step()
    assert training.steps == 4 and "the current one as epoch=" in messages[-1]


def samples_by_epoch(comm, store, epochs=3, stop_after=None):
    params, found = Arena({"w": np.zeros(1)}, comm), []
    with SharedDiLoCo(optim.SGD(params, lr=1.0), store, 4) as training:
        for epoch in range(math.ceil(epochs)):
            found.append([])
            for indices in training.batches(12, 1, epochs=epochs, epoch=epoch):
                found[-1] += chain(*comm.collect(indices.tolist()))
                training.step()
                if training.steps == stop_after:
                    return found
    return found


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_loop_over_epochs_gets_each_sample_once_in_each(ranks, tmp_path, messages):
    for found in run_threads(ranks, samples_by_epoch, tmp_path, 2.5, deadline_s=WAIT_S):
        assert [sorted(it) for it in found[:2]] == 2 * [[*range(12)]] and len(found[2]) == 6
    assert not any("no data" in it for it in messages)


def test_a_later_job_passes_over_the_epochs_that_are_finished(tmp_path, messages):
    assert [*map(len, samples_by_epoch(solo(), tmp_path, stop_after=17))] == [12, 5]
    assert [*map(len, samples_by_epoch(solo(), tmp_path))] == [0, 7, 12]
    assert samples_by_epoch(solo(), tmp_path) == [[], [], []]
    assert not any("no data" in it for it in messages)
    with pytest.raises(ValueError, match="epoch must be below the run's 1 epochs, got 1"):
        tally(Memory(), 4)[0].batches(4, 1, epoch=1)


@pytest.mark.parametrize("samples", [2, 5, 1000, 4097])
def test_a_computed_order_is_another_permutation_in_each_epoch(samples):
    data = Data(samples, 1, 2, 0, True, 1)
    first, second = data.indices([[0, 2 * samples]], lot.COMPUTED).reshape(2, -1)
    assert sorted(first) == sorted(second) == [*range(samples)]
    if samples >= 1000:
        assert np.abs(np.corrcoef([np.arange(samples), first, second]) - np.eye(3)).max() < 0.1


@simulated
def test_a_billion_samples_are_shuffled_in_little_memory():
    params, clock = Arena({"w": np.zeros(1, np.float32)}, solo()), Clock()
    training = SharedDiLoCo(optim.SGD(params, lr=1.0), Memory(), 4)
    site = Puppet(training, training.batches(10**9, 64), lambda _: None, clock)
    tracemalloc.start()
    try:
        run_together([site], clock, lambda: training.steps == 8)
        assert tracemalloc.get_traced_memory()[1] < 10 << 20
    finally:
        tracemalloc.stop()
    assert len({*site.trained[1]}) == 512 and np.mean(site.trained[1]) == pytest.approx(5e8, 0.1)


@simulated
def test_a_large_run_that_began_with_a_stored_order_keeps_it(monkeypatch):
    store, clock = Memory(), Clock()
    first = puppet(store, clock, lost_after_s=5.0)
    run_together([first], clock, lambda: first.training.rounds == 2)
    monkeypatch.setattr(lot, "_MOST_STORED", 8)
    second = puppet(store, clock)
    finish([second], clock)
    assert_once_per_epoch(store, [first.trained, second.trained], second.params["seen"])


def test_a_site_is_not_dropped_while_it_uploads_one_piece_of_a_snapshot(monkeypatch):
    """The upload lasts until the site has written two heartbeats; without them it would not end."""
    monkeypatch.setattr(site, "SNAPSHOT_EVERY", 2)
    memory, heartbeats, in_time = Memory(), threading.Semaphore(0), []

    def watch(_, key, call):
        if key.startswith("snapshots/0000000002") and not in_time:
            while heartbeats.acquire(blocking=False):
                pass
            in_time.append(all(heartbeats.acquire(timeout=WAIT_S) for _ in range(2)))
        found = call()
        if key.startswith("log/") and found is True and any(it.link for it in entries(memory)[-1:]):
            heartbeats.release()
        return found

    training, params = tally(Watched(memory, watch), 64, period=2, lost_after_s=0.1)
    with training:
        for indices in training.batches(64, 1):
            count(params, indices)
            training.step()
    assert in_time == [True]
