"""Real jobs on an S3 server are killed and frozen, and the server stops answering for a while.

The model has a parameter for each sample, to which a step adds 1. So the model itself shows which
samples are in it, and is compared with the log and with the jobs' own records.
"""

from __future__ import annotations

import json
import os
import random
import signal
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import numpy as np

from benchmarks.sites import common
from benchmarks.sites.common import SITES, row
from localsgd.sites import Bucket, Client, Log, Run
from testbed import sites
from testbed.seaweed import BUCKET, Server, seaweed

KILLS, SAMPLES, STEP_S, FROZEN_S = 200, 6_000, 0.01, 1.5


def job(run: str, path: Path) -> None:
    training, params = sites.tally(
        Bucket(f"s3://{BUCKET}/{run}"), SAMPLES, period=8, lost_after_s=0.5
    )
    with path.open("w", buffering=1) as file:
        for indices in training.batches(SAMPLES, 4):
            file.write(json.dumps([training.site, indices.tolist()]) + "\n")
            sites.count(params, indices)
            time.sleep(STEP_S)
            training.step()


def _run(server: Server, run: str, folder: Path, happened: Counter[str]) -> None:
    """Strikes until the run is finished."""
    chosen, paths = random.Random(run), (folder / str(number) for number in count())
    files = [next(paths) for _ in range(SITES)]
    jobs = [common.start(job, server.environment, run, path) for path in files]
    frozen: dict[int, float] = {}

    def freeze(pid: int | None, what: str) -> None:
        assert pid is not None
        os.kill(pid, signal.SIGSTOP)
        frozen[pid], happened[what] = time.monotonic() + FROZEN_S, happened[what] + 1

    try:
        while not any(each.exitcode == 0 for each in jobs):
            time.sleep(chosen.uniform(0.05, 0.25))
            for pid in [pid for pid, until in frozen.items() if until < time.monotonic()]:
                os.kill(pid, signal.SIGCONT)
                del frozen[pid]
            # Only jobs that have trained count.
            ready = [
                index
                for index, path in enumerate(files)
                if path.exists() and path.stat().st_size and jobs[index].pid not in frozen
            ]
            draw, victims = chosen.random(), chosen.sample(ready, min(1, len(ready)))
            if happened["kills"] >= KILLS or server.process.pid in frozen:
                victims = []
            elif draw < 0.015:
                freeze(server.process.pid, "outages")
            elif draw < 0.13 and victims and jobs[victims[0]].is_alive():
                freeze(jobs[victims.pop()].pid, "frozen sites")
            elif draw > 0.92 and ready and not frozen:
                victims = [*range(SITES)]
                happened["times all sites gone"] += 1
            for index, each in enumerate(jobs):
                if index in victims or each.exitcode not in (None, 0):
                    happened["kills"] += index in victims and index in ready
                    each.kill()
                    files[index] = next(paths)
                    jobs[index] = common.start(job, server.environment, run, files[index])
    finally:
        server.process.send_signal(signal.SIGCONT)
        for each in jobs:
            each.kill()


def rows() -> Iterator[str]:
    happened, wrong, runs = Counter[str](), 0, 0
    with seaweed() as server:
        while happened["kills"] < KILLS:
            runs, trained = runs + 1, defaultdict[int, list[int]](list)
            with tempfile.TemporaryDirectory() as folder:
                _run(server, f"faults-{runs}", Path(folder), happened)
                for path in Path(folder).iterdir():
                    for site, indices in map(json.loads, path.read_text().split("\n")[:-1]):
                        trained[site] += indices
            client = Client(server.store(f"faults-{runs}"))
            times, shares = sites.accounts(client.store, trained)
            model = Run(Log(client).settings, client)
            happened["rounds"] += model.load_newest().ledger.merges
            merges = (entry.merge for entry, _ in Log(client) if entry.merge)
            happened["sites in the model"] += len({it[0] for m in merges for it in m.took if it[1]})
            wrong += int(((times != 1) | (np.abs(model.tensors()["seen"] - shares) > 1e-4)).sum())
    words = ", ".join(f"{number} {what}" for what, number in happened.most_common())
    yield row(
        f"samples lost or doubled: {words}", f"{wrong} of {runs * SAMPLES:,}", "", "0", not wrong
    )
