"""Sites that differ in speed and link, on a simulated clock; and the sizes of real recipes."""

from __future__ import annotations

import tracemalloc
from collections import Counter
from collections.abc import Iterator
from unittest.mock import patch

import numpy as np

from benchmarks.sites.common import in_parallel, row
from localsgd import Arena, SharedDiLoCo, optim, solo
from localsgd.sites import Client, Log, averager
from testbed.site_links import Line, Uneven, World, run_uneven_sites
from testbed.sites import Memory, off_main

RUNS = 1000
# Mbit/s down and up. The model, its pieces and the links are all this many times smaller.
LINKS, PARAMETERS, SCALE = ((100, 10), (200, 20), (1000, 1000)), 100_000_000, 1024
STEP_S, STEPS = 1.0, 7200


def _outcome(seed: int) -> Uneven | str:
    try:
        return run_uneven_sites(seed)
    except (AssertionError, RuntimeError, TimeoutError) as error:
        return str(error)


def random_rows() -> Iterator[str]:
    outcomes = in_parallel(_outcome, range(RUNS))
    failures = Counter(it for it in outcomes if isinstance(it, str))
    runs = [it for it in outcomes if isinstance(it, Uneven)]
    words = "".join(f"; {number} times: {reason}" for reason, number in failures.items())
    what = "random runs with uneven sites: no end, a site dropped, or a sample lost or doubled"
    yield row(what, f"{failures.total()} of {RUNS:,}{words}", "", "0", not failures)
    slow = [it for it in runs if it.run_s > 1.3 * it.alone_s]
    what = "of these, more than 1.3 times as long as the fastest site alone"
    ratio = max((it.run_s / it.alone_s for it in runs), default=0)
    periods = max((it.periods for it in slow), default=0)
    words = f", up to {ratio:.2f} times; none has more than {periods:.1f} periods" * bool(slow)
    yield row(what, f"{len(slow)}{words}", "", "0", not slow)


def _on_three_links() -> tuple[World, Counter[int], int]:
    world, size = World(), PARAMETERS // SCALE
    for down, up in LINKS:
        params = Arena({"w": np.zeros(size, np.float32)}, solo())
        line = Line(down * 1e6 / 8 / SCALE, up * 1e6 / 8 / SCALE, 0.05)
        training = SharedDiLoCo(optim.SGD(params, lr=1e-3), world.through(line), "auto")
        with patch.object(averager, "BLOCK", 1024), patch.object(averager, "PIECE", 4):
            batches = training.batches(len(LINKS) * STEPS, 1)
        world.start(training, batches, lambda _, it=params: it.grad.flat.fill(1), STEP_S)  # type: ignore[misc]
    world.run(
        lambda: all(it.averager.rule.has_ended for it in world.jobs), STEP_S, 10 * STEPS * STEP_S
    )
    merged = Counter[int]()
    merges = [entry.merge for entry, _ in Log(Client(world.store)) if entry.merge]
    for site, samples, _ in (took for merge in merges for took in merge.took):
        merged[site] += samples
    return world, merged, len(merges)


def link_rows() -> Iterator[str]:
    world, merged, rounds = off_main(_on_three_links)
    shares = [sum(merged[it or 0] for it in job.trained) / merged.total() for job in world.jobs]
    # Of the whole run, with the time to join and to get the last model.
    computing = [share * merged.total() * STEP_S / world.ended_s for share in shares]
    dropped = sum(len(job.trained) - 1 for job in world.jobs)
    links = ", ".join(f"{down}/{up}" for down, up in LINKS)
    yield row(
        f"three sites at {links} Mbit/s, {PARAMETERS / 1e6:.0f} M parameters scaled down, "
        f"{STEPS:,} steps of {STEP_S:g} s: time spent computing merged steps",
        f"{', '.join(f'{100 * it:.0f} %' for it in computing)}; {rounds} rounds, {dropped} drops",
        "",
        "90 % for each",
        min(computing) >= 0.9 and not dropped,
    )


def order_rows() -> Iterator[str]:
    params = Arena({"w": np.zeros(1, np.float32)}, solo())
    tracemalloc.start()
    try:
        with SharedDiLoCo(optim.SGD(params, lr=0.1), Memory(), "auto") as training:
            for _ in zip(range(100), training.batches(10**9, 1024), strict=False):
                training.step()
        peak_mb = tracemalloc.get_traced_memory()[1] / 1e6
    finally:
        tracemalloc.stop()
    what = "memory of a job that shuffles 10⁹ samples, for 100 batches"
    yield row(what, f"{peak_mb:.1f} MB", "", "under 100 MB", peak_mb < 100)
