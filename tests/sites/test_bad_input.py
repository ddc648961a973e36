"""Wrong arguments, unsuitable stores and damaged objects."""

import errno
import json
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from localsgd import (
    Arena,
    MismatchError,
    SharedDiLoCo,
    Survival,
    Workers,
    codecs,
    optim,
    outer,
    run_threads,
    solo,
)
from localsgd.sites import Bucket, Client, Folder, Log, Run, averager, open_store, site
from support.site_jobs import (
    assert_once_per_epoch,
    count_samples,
    finish,
    merges,
    puppet,
    simulated,
)
from support.watchdog import WAIT_S
from testbed.sites import Clock, Memory, Watched, run_together, tally

FIRST = "log/0000000000"


def start(store, *, shape=(2, 3), dtype=np.float32, frozen=0.0, data=None, **options):
    params = Arena({"w": np.zeros(shape, dtype), "base": np.full(1, frozen, dtype)}, solo())
    inner = optim.SGD([{"params": params.subset([name])} for name in params], lr=0.1)
    inner.param_groups.pop()
    with SharedDiLoCo(inner, store, **{"period": 4, **options}) as training:
        next(training.batches(**{"samples": 100, "batch_size": 2, **(data or {})}))


@pytest.mark.parametrize(
    ("other", "words"),
    [
        ({"period": 8}, "period must be 4, got 8"),
        ({"period": "auto"}, "period must be 4, got 'auto'"),
        ({"name": "second try"}, "name must be None, got 'second try'"),
        ({"outer_lr": 0.5}, r"outer must be outer.SGD\(lr=0.7, .*got outer.SGD\(lr=0.5"),
        ({"compress": codecs.E3M0()}, r"compress must be int8\(256\), got e3m0"),
        ({"data": {"samples": 101}}, "samples must be 100, got 101"),
        ({"data": {"epochs": 2}}, "epochs must be 1, got 2"),
        ({"data": {"seed": 1}}, "seed must be 0, got 1"),
        ({"data": {"shuffle": False}}, "shuffle must give the same order"),
        ({"shape": (3, 2)}, r"must have 'w' float32\[2, 3\], got 'w' float32\[3, 2\]"),
        ({"dtype": np.float64}, "got 'w' float64"),
        ({"frozen": 1.0}, "frozen parameters must have the same values"),
    ],
)
def test_a_job_that_differs_from_the_run_is_refused_and_writes_nothing(other, words, tmp_path):
    start(tmp_path)
    before = sorted(tmp_path.glob("*/*"))
    with pytest.raises(ValueError, match=words):
        start(tmp_path, **other)
    assert sorted(tmp_path.glob("*/*")) == before


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"compress": codecs.TopK(2)}, "compress must be None, or Int8"),
        ({"compress": codecs.Int8(stochastic=True)}, "compress must be None, or Int8"),
        ({"compress": "int8"}, "compress must be None, or Int8"),
        ({"outer": outer.HeLoCo()}, "outer must be SGD, Adam, Adagrad or Yogi"),
        ({"outer": outer.SGD(), "outer_lr": 0.1}, "outer replaces outer_lr"),
        ({"lost_after_s": 0}, "lost_after_s must be above 0"),
        ({"period": 0}, "period must be at least 1"),
        ({"warmup_steps": 3}, "SharedDiLoCo has no option 'warmup_steps'"),
        ({"data": {"batch_size": None}}, "batch_size must be an integer, got None"),
        ({"data": {"epochs": 0}}, "epochs must be above 0"),
        ({"data": {"epochs": 2, "total_samples": 9}}, "epochs or total_samples, got both"),
        ({"period": "auto", "outer_lr": 1.0}, "chooses the outer step"),
        ({"period": "Auto"}, 'a number of steps or "auto"'),
        ({"name": 3}, "name must be a line of text"),
    ],
)
def test_invalid_arguments_are_refused_before_the_store_is_used(options, words, tmp_path):
    with pytest.raises((TypeError, ValueError), match=words):
        start(tmp_path, **options)
    assert not list(tmp_path.iterdir())


def test_a_period_in_place_of_the_store_and_a_url_with_a_password_are_refused():
    with pytest.raises(TypeError, match="store must be a folder or a URL"):
        start(100)
    for url in ("s3://key:hunter2@bucket/run", "az://box/run?sig=hunter2", "https://x/hunter2"):
        with pytest.raises(ValueError, match="a bucket must be s3://NAME/PATH") as raised:
            Bucket(url)
        assert "hunter2" not in str(raised.value)


def test_steps_and_batches_must_alternate(tmp_path):
    training, _ = tally(tmp_path, 40)
    with training:
        with pytest.raises(ValueError, match="but a step followed 0"):
            training.step()
        with pytest.raises(ValueError, match="but another batch was taken"):
            list(training.batches(40, 2))
        with pytest.raises(ValueError, match="must continue with"):
            training.batches(40, 2, epochs=2)
        with pytest.raises(ValueError, match="cannot restart"):
            training.restart()
        with pytest.raises(ValueError, match="uneven"), training.uneven():
            pass
        with pytest.raises(ValueError, match="Survival"):
            Survival(training)


def test_ranks_with_other_arguments_or_a_failed_rank_0_get_an_error(tmp_path):
    start(tmp_path)

    def job(comm):
        with pytest.raises(MismatchError, match="batch_size"):
            count_samples(comm, tmp_path, 10, 1 + comm.rank)
        with pytest.raises((ValueError, RuntimeError), match="the model must have 'w'"):
            count_samples(comm, tmp_path, 10, 1)

    run_threads(2, job, deadline_s=WAIT_S)


def test_workers_that_divide_a_model_are_refused(tmp_path):
    def job(comm):
        with pytest.raises(ValueError, match="needs a whole model on each rank"):
            count_samples(Workers.of(2, comm), tmp_path, 10, 1)

    run_threads(4, job, deadline_s=WAIT_S)


def test_a_store_that_ignores_conditional_writes_is_refused():
    class Overwriting(Memory):
        def create(self, key, data):
            self._of(key)[key] = data
            return True

    store, existing = Overwriting(), Memory()
    with pytest.raises(ValueError, match="only one writer create an object, got 4"):
        start(store)
    assert not any(store.folders.values())
    start(existing)
    store.folders = existing.folders
    with pytest.raises(ValueError, match="only one writer create an object, got 2"):
        start(store)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EROFS])
@simulated
def test_a_full_or_read_only_store_is_refused_unless_the_run_is_finished(code):
    def failing(request, key, call):
        if request in ("PUT", "DELETE"):
            raise OSError(code, errno.errorcode[code])
        return call()

    store, clock = Memory(), Clock()
    writer = puppet(store, clock)
    for _ in ("new", "running"):
        with pytest.raises(OSError, match=f"cannot write to .*{errno.errorcode[code]}"):
            puppet(Watched(store, failing), clock).turn()
        writer.turn()
    finish([writer], clock)
    reader = puppet(Watched(store, failing), clock)
    finish([reader], clock)
    assert reader.params["seen"].tolist() == [1] * 64


@simulated
def test_a_write_that_is_refused_without_a_winner_is_repeated():
    """S3 answers 409 to one that conflicts with another request."""
    store, clock, refused = Memory(), Clock(), set()

    def conflicting(request, key, call):
        if request == "PUT" and key not in refused:
            return bool(refused.add(key))
        return call()

    only = puppet(Watched(store, conflicting), clock)
    finish([only], clock)
    assert only.training.steps == 32 and only.params["seen"].tolist() == [1] * 64


@simulated
def test_a_site_gives_up_on_a_store_that_is_away_for_an_hour_and_notices_a_deleted_run():
    store, clock, away = Memory(), Clock(), []

    def around(request, key, call):
        if away:
            raise ConnectionError("no route")
        return call()

    sites = [puppet(Watched(store, around), clock), puppet(store, clock)]
    run_together(sites, clock, lambda: clock.now > 6)
    away.append(True)
    with pytest.raises(OSError, match="no route"):
        sites[0].turn()
    assert 3600 < clock.now < 3700
    store.folders.clear()
    with pytest.raises(RuntimeError, match="was deleted"):
        finish(sites[1:], clock)


@pytest.mark.parametrize(
    ("key", "change", "words"),
    [
        (FIRST, {"format": 4, "period": "new"}, "format 3 or older, got 4: update localsgd"),
        (FIRST, {"tag": "../../secret"}, "log/0000000000 is truncated or damaged"),
        (FIRST, {"outer": "outer.SGD(lr=exit())"}, "outer must be SGD"),
        (FIRST, {"block": 0}, "is damaged"),
        (
            FIRST,
            {"arenas": [[{"names": ["w"], "dtype": "O", "shape": [6], "order": []}]]},
            "numbers",
        ),
        (
            FIRST,
            {"arenas": [[{"names": ["w"], "dtype": "float32", "shape": [2**60], "order": []}]]},
            "is damaged",
        ),
        ("log/0000000001", {"claim": -1}, "log/0000000001 is truncated or damaged"),
        ("log/0000000001", {"previous": 1}, "does not follow from the entries before it"),
    ],
)
def test_a_run_with_invalid_records_is_refused(key, change, words, tmp_path):
    start(tmp_path)
    (tmp_path / key).write_text(json.dumps(json.loads((tmp_path / key).read_text()) | change))
    client = Client(open_store(tmp_path))
    with pytest.raises(ValueError, match=words):
        Run(Log(client).settings, client).load_newest()


def test_an_object_that_is_too_large_is_not_read(tmp_path):
    store = Folder(tmp_path)
    assert store.create("a/b", b"12345") and not store.create("a/b", b"6")
    assert [store.get("a/b", 5), store.get("a/b", 4), store.get("a/c", 5)] == [b"12345", b"", None]
    assert store.keys("a") == ["a/b"]


def _truncate(data):
    return data[:-1]


def _flip(data):
    return data[:-1] + bytes([data[-1] ^ 64])


@pytest.mark.parametrize(("damage", "piece"), [(_truncate, 0), (_flip, 0), (_flip, 1)])
@simulated
def test_a_damaged_update_never_reaches_the_model(damage, piece, monkeypatch):
    monkeypatch.setattr(averager, "BLOCK", 64)
    monkeypatch.setattr(averager, "PIECE", 1)
    store, clock, key = Memory(), Clock(), f"updates/0000000002-1-{piece}"
    create = store.create
    store.create = lambda name, data: create(name, damage(data) if name == key else data)
    sites = [puppet(store, clock, 128) for _ in range(2)]
    finish(sites, clock)
    assert [it.refused for it in merges(store) if it.refused] == [
        {"2": f"{key} is truncated or damaged"}
    ]
    assert_once_per_epoch(store, [it.trained for it in sites], sites[1].params["seen"])


@pytest.mark.parametrize(("value", "reason"), [(np.nan, "NaN"), (np.inf, "NaN"), (1e6, "norm")])
@pytest.mark.parametrize("codec", [None, codecs.Int8(), codecs.E3M0()])
@simulated
def test_a_job_that_keeps_diverging_ends_with_an_error_and_the_others_finish(value, reason, codec):
    store, clock = Memory(), Clock()
    good, bad = (puppet(store, clock, 400, compress=codec) for _ in range(2))
    run_together([good, bad], clock, lambda: clock.now > 10)
    bad._gradient = partial(lambda grad, _: grad.fill(value), bad.params.grad["seen"])
    with pytest.raises(RuntimeError, match=f"3 times in a row, since its update .*{reason}"):
        finish([good, bad], clock)
    finish([good], clock)
    assert np.abs(good.params["seen"]).max() < 1.1
    assert_once_per_epoch(store, [good.trained, bad.trained])


@simulated
def test_a_damaged_snapshot_is_passed_over_and_a_damaged_merge_is_named(monkeypatch):
    monkeypatch.setattr(site, "SNAPSHOT_EVERY", 4)
    store, clock = Memory(), Clock()
    finish([puppet(store, clock, 80)], clock)
    for folder in ("snapshots", "merges"):
        reader, newest = puppet(store, clock, 80), max(store.keys(folder))
        store.folders[folder][newest] = _truncate(store.folders[folder][newest])
        if folder == "snapshots":
            finish([reader], clock)
            assert reader.params["seen"].tolist() == [1] * 80
    with pytest.raises(ValueError, match=f"cannot be read: {newest} is truncated"):
        reader.turn()
    assert not reader.params["seen"].any()


@simulated
def test_a_site_whose_model_has_other_bits_stops():
    store, clock = Memory(), Clock()
    sites = [puppet(store, clock, 400) for _ in range(2)]
    run_together(sites, clock, lambda: clock.now > 12)
    sites[1].site.run.arrays[0]["anchor"].view(np.uint32)[5] ^= 1
    with pytest.raises(RuntimeError, match="the model here differs"):
        finish(sites, clock)


@simulated
def test_an_update_of_a_deleted_run_does_not_enter_the_next():
    old, store, clock = Memory(), Memory(), Clock()
    sites = [puppet(old, clock, keep=True) for _ in range(2)]
    run_together(sites, clock, lambda: sites[0].training.rounds == 1)
    store.folders["updates"].update(old.folders["updates"])
    sites = [puppet(store, clock, lost_after_s=5.0, step_s=step_s) for step_s in (1.0, 3.0)]
    finish(sites, clock)
    assert_once_per_epoch(store, [it.trained for it in sites], sites[0].params["seen"])


@simulated
def test_a_site_stops_before_it_appends_to_an_entry_that_was_replaced():
    store, clock = Memory(), Clock()
    first = puppet(store, clock)
    first.turn()
    key = max(store.keys("log"))
    entry = json.loads(store.folders["log"][key])
    store.folders["log"][key] = json.dumps({**entry, "tag": entry["tag"] + 1}).encode()
    with pytest.raises(RuntimeError, match=f"{key} in .* was replaced"):
        finish([first], clock)
    finish([puppet(store, clock)], clock)


def test_a_folder_may_be_given_as_a_url(tmp_path):
    for url in (f"file://{tmp_path}/a%20run", Path(f"file://{tmp_path}/a run")):
        assert str(open_store(url)) == f"{tmp_path}/a run"
