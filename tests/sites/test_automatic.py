"""Runs that choose their numbers, slow links, and the length of a run."""

import json
import threading
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from localsgd import Arena, SharedDiLoCo, optim, run_threads, solo
from localsgd.operations.checkpoint import Preempted
from localsgd.sites import REPLAY, Client, averager, site, waiting
from localsgd.sites.ledger import Ledger, Member
from localsgd.sites.records import Job
from localsgd.tuning import Setting
from localsgd.tuning.hyperparameters import with_best_numbers
from support.site_jobs import assert_once_per_epoch, entries, finish, merges, simulated
from support.watchdog import WAIT_S
from testbed.site_links import Line, World
from testbed.sites import Clock, Memory, Puppet, Watched, count, run_together, tally

# Of a model of 512 values in float32.
BYTES = 2048


@pytest.fixture(autouse=True)
def _eight_pieces(monkeypatch):
    monkeypatch.setattr(averager, "BLOCK", 64)
    monkeypatch.setattr(averager, "PIECE", 1)


def start(world, up_s=0.01, down_s=0.01, *, after_s=0.0, steps=None, **options):
    """A job with steps of a second, and these times for an update."""
    store = world.through(Line(BYTES / down_s, BYTES / up_s))
    training, params = tally(store, 512, **options)
    batches = training.batches(512, 1, epochs=2)
    return world.start(training, batches, partial(count, params), 1.0, after_s=after_s, steps=steps)


def to_the_end(world):
    world.run(lambda: all(job.averager.rule.has_ended for job in world.jobs), 1.0, 20_000)
    assert_once_per_epoch(world.store, [job.trained for job in world.jobs], epochs=2)
    assert all(len(job.trained) == 1 for job in world.jobs)


@simulated
def test_the_period_rises_for_a_site_on_a_slow_link_and_falls_when_it_has_left(caplog):
    world = World()
    fast = start(world, period="auto")
    slow = start(world, 2.0, 2.0, after_s=60.0, steps=200, period="auto")
    to_the_end(world)
    steps = [took[1] for it in merges(world.store) for took in it.took if took[0] in fast.trained]
    # Four times the 4 seconds of its transfers.
    assert steps[3] == steps[-3] == 8 and 15 <= np.median([it for it in steps if it > 12]) <= 22
    assert world.computing(slow) > 0.9 and "cannot keep up" not in caplog.text


@simulated
def test_a_site_is_alive_during_an_upload_and_says_if_that_takes_too_long(caplog):
    world = World()
    start(world, period=20)
    slow = start(world, up_s=100.0, after_s=5.0, period=20)
    world.run(lambda: slow.training.steps and world() > 520, 1.0, 600)
    assert len(slow.trained) == 1 and slow.site.ledger.member(slow.site.number).updates >= 3
    assert "a round takes 20 s, and uploading its update 1" in caplog.text


@simulated
def test_the_site_with_the_fastest_link_merges():
    world = World()
    start(world, 4.0, 4.0, period=100)
    fast = start(world, after_s=20.0, period=100)
    to_the_end(world)
    assert {it.by for it in entries(world.store)[:-6] if it.merge} == set(fast.trained)


@simulated
def test_a_site_takes_part_in_rounds_while_it_uploads_a_snapshot(monkeypatch):
    monkeypatch.setattr(site, "SNAPSHOT_EVERY", 8)
    world = World()
    store = Watched(
        world.store,
        lambda _, key, call: (world.sleep(15.0 * key.startswith("snapshots/")), call())[1],
    )
    training, params = tally(store, 512, period=20)
    only = world.start(training, training.batches(512, 1), partial(count, params), 1.0)
    world.run(lambda: only.training.rounds == 15, 1.0, 2000)
    assert world.computing(only) > 0.95
    # A later job gets the same model from that snapshot, although merges came in between.
    late, copy = tally(world.store, 512, period=20)
    late = Puppet(late, late.batches(512, 1), None, Clock())
    assert late.site.run.snapshots()[0][0] == 8
    late.turn(), late.step()
    assert copy["seen"].tobytes() == only.site.handover.anchors[0].tobytes()


@pytest.mark.parametrize(
    ("shares", "ranks", "workers"),
    [([8, 8, 8], 1, 3), ([8, 8], 2, 4), ([20, 1], 1, 1), ([8, None], 1, 2), ([0], 1, 1)],
)
def test_sites_count_as_workers_by_their_share_of_the_samples(shares, ranks, workers):
    members = {str(i): Member(i, Job("", ranks, 1, 60.0), share=it) for i, it in enumerate(shares)}
    assert Ledger(1, [], 0, members=members).workers == workers


def with_adam(store, clock):
    """With a constant gradient, each step of Adam moves by its rate."""
    params = Arena({"w": np.zeros(1)}, solo())
    training = SharedDiLoCo(optim.Adam(params, lr=1.0), store, "auto", compress=None)
    made = Puppet(training, training.batches(4000, 1), lambda _: params.grad.flat.fill(-1), clock)
    made.params = params
    return made


def next_move(job):
    job.averager.rule.exchange()
    before = job.params["w"][0]
    job.step()
    return job.params["w"][0] - before


@simulated
def test_outer_step_and_rate_follow_the_rule_for_the_sites_that_take_part():
    store, clock = Memory(), Clock()
    jobs = [with_adam(store, clock)]
    run_together(jobs, clock, lambda: jobs[0].training.rounds == 2)
    assert [it.momentum for it in merges(store)] == [0, 0]
    assert next_move(jobs[0]) == pytest.approx(1)

    jobs += [with_adam(store, clock) for _ in range(3)]
    for job in jobs[1:]:
        job.turn()
    rule = with_best_numbers(Setting(8), "adam", 4)
    assert next_move(jobs[-1]) == pytest.approx(rule.lr_factor)
    run_together(jobs, clock, lambda: jobs[0].training.rounds == 40)
    assert merges(store)[-1].momentum == rule.outer_momentum
    # Adam's corrections are not exact after its betas have changed.
    assert next_move(jobs[-1]) == pytest.approx(rule.lr_factor, rel=0.01)
    assert jobs[-1].training.param_groups[0]["lr"] == 1.0 and jobs[-1].training.period == 8

    # The rule follows a falling rate less, also in a job that has never seen the highest one.
    late = with_adam(store, clock)
    late.training.param_groups[0]["lr"] = 0.5
    late.turn()
    rule = with_best_numbers(Setting(8), "adam", 5)
    assert next_move(late) == pytest.approx(0.5 * rule.lr_factor_at(0.5, 1.0))


def after_one_step(store, gradients, *, batch=1, ranks=1, steps=1, state=None, period="auto"):
    """The state of a job's Adam after its first step, and after its last."""

    def job(comm):
        params = Arena({name: np.zeros(np.shape(it)) for name, it in gradients.items()}, comm)
        inner, states = optim.Adam(params, lr=0.1, betas=(0.9, 0.999)), []
        if state is not None:
            inner.load_state_dict(state)
        with SharedDiLoCo(inner, store, period) as training:
            for _ in zip(range(steps), training.batches(10_000, batch), strict=False):
                for name, gradient in gradients.items():
                    params.grad[name] = gradient
                training.step()
                states.append(inner.state_dict())
        return states[0], states[-1]

    return run_threads(ranks, job, deadline_s=WAIT_S)[-1]


LARGE = {"matrix": np.outer([1.0, 2, 0], [3.0, 1]), "vector": np.array([4.0, 0.5]), "number": 2.0}
NONE = {name: 0 * np.array(it) for name, it in LARGE.items()}


@pytest.mark.parametrize(("batch", "ranks", "factor"), [(4, 1, 1), (4, 2, 1), (1, 1, 4), (8, 1, 1)])
def test_a_new_job_continues_with_the_second_moments_of_the_last(batch, ranks, factor):
    store = Memory()
    after_one_step(store, LARGE, batch=4, steps=20)
    first, _ = after_one_step(store, NONE, batch=batch, ranks=ranks)
    for name, gradient in LARGE.items():
        wanted = factor * (1 - 0.999**20) * np.square(gradient)
        np.testing.assert_allclose(first["state"][name]["exp_avg_sq"], wanted, rtol=1e-6)
        assert first["state"][name]["step"] == 21
    assert len(store.keys("moments")) == 1


def test_a_loaded_state_a_fixed_period_and_a_damaged_summary_get_no_moments():
    store, fixed = Memory(), Memory()
    own, _ = after_one_step(store, NONE)
    after_one_step(store, LARGE, steps=20)
    after_one_step(fixed, LARGE, steps=20, period=4)
    found = [after_one_step(store, NONE, state=own), after_one_step(fixed, NONE, period=4)]
    after_one_step(store, LARGE, steps=20)
    store.folders["moments"].update(dict.fromkeys(store.keys("moments"), b"cut"))
    for first, _ in [*found, after_one_step(store, NONE)]:
        assert not first["state"]["vector"]["exp_avg_sq"].any()


@simulated
def test_a_job_that_is_killed_leaves_recent_moments():
    store, clock = Memory(), Clock()
    killed = with_adam(store, clock)
    run_together([killed], clock, lambda: killed.training.steps == 300)
    late = with_adam(store, clock)
    run_together([late], clock, lambda: late.training.steps == 1)
    assert 256 < late.training.optim.state["w"]["step"] < 300


def trained_by_job(store, **length):
    training, params = tally(store, 10, period=4)
    with training:
        for indices in training.batches(10, 1, **length):
            count(params, indices)
            training.step()
    return sorted(params["seen"].tolist())


def test_a_run_lasts_a_part_of_an_epoch_and_gets_longer_on_request(tmp_path):
    assert trained_by_job(tmp_path, epochs=0.3) == 7 * [0] + 3 * [1]
    with pytest.raises(ValueError, match="3 samples in all, got 12.*pass extend=True"):
        trained_by_job(tmp_path, total_samples=12)
    assert trained_by_job(tmp_path, total_samples=12, extend=True) == 8 * [1] + 2 * [2]
    assert trained_by_job(tmp_path, epochs=2, extend=True) == 10 * [2]
    with pytest.raises(ValueError, match="epochs must be 2, got 1"):
        trained_by_job(tmp_path, extend=True)


@simulated
def test_a_site_ends_with_its_run_although_another_job_has_lengthened_that():
    store, clock = Memory(), Clock()

    def job(epochs):
        training, params = tally(store, 40, period=4)
        batches = training.batches(40, 1, epochs=epochs, extend=True)
        return Puppet(training, batches, partial(count, params), clock)

    first, late = job(1), job(1)
    run_together([first, late], clock, lambda: first.training.rounds == 1)
    with pytest.raises(ValueError, match="once the run is finished"):
        job(2).turn()
    finish([first], clock)
    longer = job(2)
    run_together([longer], clock, lambda: longer.training.rounds == 2)
    finish([late], clock)
    assert late.training.merged_samples == 40


@simulated
def test_a_run_of_format_1_gets_no_entry_that_older_jobs_would_misread(monkeypatch):
    world = World()
    with monkeypatch.context() as patched:
        patched.setattr(averager, "FORMAT", 1)
        start(world, period=100)
    start(world, 30.0, 5.0, after_s=5.0, period=100)
    to_the_end(world)
    stored = [json.loads(it) for it in world.store.folders["log"].values()][1:]
    assert {key for it in stored for key in it} == {
        "by",
        "previous",
        "tag",
        "claim",
        "join",
        "merge",
    }
    training, _ = tally(world.store, 512, period=100)
    with pytest.raises(ValueError, match="an older version has started it"):
        Puppet(training, training.batches(512, 1, epochs=5, extend=True), None, Clock()).turn()


@simulated
def test_a_merge_with_a_piece_that_was_not_confirmed_does_not_enter_the_log():
    store, clock, asked = Memory(), Clock(), []

    def unsure(request, key, call):
        """The answer to a write is lost, and the download that checks it is cut."""
        found = call()
        if key.startswith("merges") and len(asked) < 2:
            asked.append(request)
            return False if request == "PUT" else found[:-1]
        return found

    def job(where):
        training, params = tally(where, 8, 512, period=4)
        return Puppet(training, training.batches(8, 1), partial(count, params), clock)

    first = job(Watched(store, unsure))
    run_together([first], clock, lambda: first.training.rounds == 1)
    finish([late := job(store), first], clock)
    assert asked == ["PUT", "GET"] and late.training.merged_samples == 8


def test_pieces_are_transferred_side_by_side():
    together = threading.Barrier(4, timeout=WAIT_S)
    found = Client(Memory()).each(lambda it: it and (together.wait(), it)[1], range(5))
    assert [*found] == [0, 1, 2, 3, 4]


def test_a_signal_ends_a_job_whose_store_has_stopped_answering(monkeypatch, caplog):
    monkeypatch.setattr(waiting, "_GIVE_UP_S", 0.1)
    # The real one would ignore signals from then on.
    monkeypatch.setattr(averager, "Notice", lambda: SimpleNamespace(name="", forget=list))
    is_away = threading.Event()

    def around(request, key, call):
        if is_away.is_set():
            raise OSError("away")
        return call()

    training, _ = tally(Watched(Memory(), around), 100, lost_after_s=0.1)
    batches = training.batches(100, 1)
    next(batches)
    is_away.set()
    training.averager.rule._notice.name = "SIGTERM"
    training.step()
    with pytest.raises(Preempted), training:
        next(batches)
    assert "ends without its last steps" in caplog.text


def test_a_run_that_chooses_its_numbers_is_replayed_bit_for_bit(tmp_path, monkeypatch):
    def train(comm, stop_after):
        params = Arena({"w": np.ones(5, np.float32)}, comm)
        training = SharedDiLoCo(optim.AdamW(params, lr=0.1), tmp_path / "run", "auto", keep=True)
        with suppress(SystemExit), training:
            for indices in training.batches(400, 1):
                params.grad.flat[...] = params.flat - indices[0] % 7
                training.step()
                if training.steps == stop_after:
                    break
        return training.site

    jobs = [(1, 20), (2, 40), (1, 20)]
    numbers = [run_threads(ranks, train, steps, deadline_s=WAIT_S)[0] for ranks, steps in jobs]
    for number, (ranks, steps) in zip(numbers, jobs, strict=True):
        note = tmp_path / str(number)
        monkeypatch.setenv(REPLAY, json.dumps([str(tmp_path / "run"), number, str(note)]))
        run_threads(ranks, train, steps, deadline_s=WAIT_S)
        assert int(note.read_text()) >= 1
