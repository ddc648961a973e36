"""What needs no real time: sites take turns in one thread, with the store in memory or a folder."""

from __future__ import annotations

import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import chars

from benchmarks.sites import common
from benchmarks.sites.common import BATCH, PERIOD, SAMPLES, SITES, row
from localsgd import Communicator, DiLoCo, ShardSampler, SharedDiLoCo, codecs, run_threads, solo
from localsgd.comm.communicator import Array
from localsgd.sites import Folder, Store
from testbed.sites import Clock, Memory, Puppet, count, off_main, run_together, tally

SEEDS = range(4)


def _network(store: Store, clock: Clock, seed: int, epochs: int = 1) -> tuple[Puppet, Any]:
    params, inner = common.network(seed, solo())
    rate = common.rate(SAMPLES * epochs)
    training = SharedDiLoCo(inner, store, PERIOD, compress=common.CODEC, rate=rate, **common.OUTER)

    def gradient(indices: Array) -> None:
        chars.add_gradient(params, params.grad, common.windows()[indices])

    batches = training.batches(SAMPLES, BATCH, seed=seed, epochs=epochs)
    return Puppet(training, batches, gradient, clock, 0.1), params


def _shared_loss(seed: int) -> float:
    store, clock = Memory(), Clock()
    puppets, params = zip(*(_network(store, clock, seed) for _ in range(SITES)), strict=True)
    run_together(puppets, clock, lambda: puppets[0].averager.rule.has_ended)
    return common.held_out_loss(params[0])


def _diloco_loss(comm: Communicator, seed: int) -> float:
    params, inner = common.network(seed, comm)
    rate = common.rate(SAMPLES // BATCH // SITES)
    with DiLoCo(inner, PERIOD, rate=rate, **common.OUTER) as training:
        for indices in ShardSampler(SAMPLES, BATCH, seed=seed, comm=comm):
            chars.add_gradient(params, params.grad, common.windows()[indices])
            training.step()
    return 0.0 if comm.rank else common.held_out_loss(params)


def loss_rows() -> Iterator[str]:
    shared = statistics.mean(off_main(partial(_shared_loss, seed)) for seed in SEEDS)
    plain = statistics.mean(run_threads(SITES, _diloco_loss, seed)[0] for seed in SEEDS)
    found = f"{shared:.3f} against {plain:.3f}: {100 * (shared / plain - 1):+.1f} %"
    what = f"bits per character against uncompressed `DiLoCo`, mean of {len(SEEDS)} seeds"
    yield row(what, found, "", "within 1 %", shared <= 1.01 * plain)


def _idle(store: Store, clock: Clock, size: int, period: int, **options: Any) -> Puppet:
    """A site with ``size`` parameters, and data that does not end."""
    training, params = tally(
        store, size, period=period, outer_lr=0.7, outer_momentum=0.9, **options
    )
    batches = training.batches(size, 1, epochs=10**6, shuffle=False)
    return Puppet(training, batches, partial(count, params), clock)


def _processor_seconds(folder: str) -> tuple[float, float]:
    clock, seconds = Clock(), Counter[str]()
    puppets = [
        _idle(Folder(folder), clock, 25_000_000, 2, compress=codecs.Int8()) for _ in range(SITES)
    ]

    def timed[T](name: str, call: Callable[[], T]) -> T:
        begin, found = time.thread_time(), call()
        seconds[name] += time.thread_time() - begin  # type: ignore[assignment]
        return found

    for each in puppets:
        vars(each.averager.rule)["exchange"] = partial(
            timed, "training", each.averager.rule.exchange
        )
        vars(each.site)["turn"] = partial(timed, "beside", each.site.turn)
    # The first rounds touch memory.
    run_together(puppets, clock, lambda: min(it.training.rounds for it in puppets) >= 3)
    seconds.clear()
    run_together(puppets, clock, lambda: min(it.training.rounds for it in puppets) >= 7)
    return seconds["training"] / (4 * SITES), seconds["beside"] / (4 * SITES)


def processor_rows() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as folder:
        training, beside = off_main(partial(_processor_seconds, folder))
    what = "25 M parameters, 8 bits: processor time per site and round"
    yield row(
        f"{what}, in the training thread", f"{training:.3f} s", "", "under 0.1 s", training < 0.1
    )
    yield row("the same beside it", f"{beside:.2f} s", "", "under 0.5 s", beside < 0.5)


def _download(sites: int) -> float:
    store, clock, received = Memory(), Clock(), []
    puppets = [_idle(store, clock, 92_000, 16, compress=common.CODEC) for _ in range(sites)]
    for rounds in (2, 10):
        run_together(puppets, clock, lambda n=rounds: puppets[-1].training.rounds >= n)  # type: ignore[misc]
        received.append(sum(it.site.client.received for it in puppets))
    return (received[1] - received[0]) / 8 / sites


def download_rows() -> Iterator[str]:
    few, many = (off_main(partial(_download, sites)) for sites in (4, 64))
    found = f"{many / 1e3:.0f} kB against {few / 1e3:.0f} kB"
    what = "download of an average site per round, 64 sites against 4"
    yield row(what, found, "", "at most twice", many <= 2 * few)


def _mirror(store: Memory, folder: Path) -> None:
    """Makes a folder equal to a store."""
    for name, objects in store.folders.items():
        (folder / name).mkdir(exist_ok=True)
        present = set(Folder(folder).keys(name))
        Folder(folder).delete(list(present - objects.keys()))
        for key in objects.keys() - present:
            (folder / key).write_bytes(objects[key])


def _join_seconds(folder: Path) -> list[float]:
    store, clock, found = Memory(), Clock(), []
    only = _idle(store, clock, 10_000, 1, compress=common.CODEC)
    for first in (100, 10_000):
        seconds = []
        # At equal distances between two snapshots.
        for rounds in range(first, first + 32, 4):
            run_together([only], clock, lambda n=rounds: only.training.rounds >= n)  # type: ignore[misc]
            times = []
            for _ in range(3):
                _mirror(store, folder)
                late, begin = (
                    _idle(Folder(folder), clock, 10_000, 1, compress=common.CODEC),
                    time.perf_counter(),
                )
                late.turn()
                late.step()
                times.append(time.perf_counter() - begin)
                (folder / f"log/{late.training.site:010d}").unlink()
            seconds.append(statistics.median(times))
        found.append(statistics.mean(seconds))
    return found


def join_rows() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as folder:
        early, late = off_main(partial(_join_seconds, Path(folder)))
    found = f"{1e3 * late:.0f} ms against {1e3 * early:.0f} ms"
    what = "time to join in a folder, after 10,000 rounds against after 100"
    yield row(what, found, "", "at most twice", late <= 2 * early)
