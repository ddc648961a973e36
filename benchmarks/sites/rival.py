"""Four jobs of ``SharedDiLoCo`` and four of GradientMail train at the same time, on one S3 server.

Both have 4 bits each way, one fragment, and keep their steps during a round. Steps are stretched by
sleeping, so that eight jobs fit on two cores.
"""

from __future__ import annotations

import asyncio
import json
import random
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import chars
import numpy as np

from benchmarks.sites import common
from benchmarks.sites.common import BATCH, PERIOD, SAMPLES, SITES, row
from localsgd import Arena, SharedDiLoCo, solo
from localsgd.comm.communicator import Array
from localsgd.sites import Bucket, Client, Log, Run
from testbed.seaweed import BUCKET, Server, seaweed
from testbed.sites import Watched

STEP_S, LOST_AFTER_S = 0.16, 10.0
STEPS = SAMPLES // BATCH // SITES
# When jobs are killed, as shares of a run without kills, and how many. Each is replaced at once.
KILLS = [*((0.06 + 0.06 * number, 1) for number in range(8)), (0.56, SITES)]
# Dollars per request, from the prices of S3 Standard.
PRICES = {"GET": 0.0004 / 1000, "PUT": 0.005 / 1000, "LIST": 0.005 / 1000, "DELETE": 0.0}


def _compute(params: Arena, indices: Array, path: Path) -> None:
    """The forward and backward pass; records when it began and ended."""
    begin = time.monotonic()
    chars.add_gradient(params, params.grad, common.windows()[indices])
    time.sleep(max(0.0, begin + STEP_S - time.monotonic()))
    with path.with_suffix(".steps").open("a") as file:
        file.write(f"{begin} {time.monotonic()}\n")


def ours(run: str, path: Path, began: float, kills: bool) -> None:
    params, inner = common.network(0, solo())
    store, rate = Watched(Bucket(f"s3://{BUCKET}/{run}")), common.rate(SAMPLES)
    training = SharedDiLoCo(
        inner,
        store,
        PERIOD,
        compress=common.CODEC,
        rate=rate,
        lost_after_s=LOST_AFTER_S if kills else 60.0,
        **common.OUTER,
    )
    for indices in training.batches(SAMPLES, BATCH):
        _compute(params, indices, path)
        training.step()
    moved = {"up": training.traffic.sent, "down": training.traffic.received}
    path.with_suffix(".json").write_text(json.dumps({**store.requests, **moved}))


def _module(params: Arena) -> Any:
    """A module of torch on the memory of these parameters."""
    import torch

    return torch.nn.ParameterDict({name: torch.from_numpy(it) for name, it in params.items()})


def theirs(run: str, path: Path, began: float, kills: bool) -> None:
    import gradientmail as gm

    (params, inner), counts = common.network(0, solo()), Counter[str]()
    mailbox = gm.S3Mailbox(BUCKET, run, region="us-east-1")
    kinds = {"GetObject": "GET", "PutObject": "PUT", "ListObjectsV2": "LIST"}

    def counted(model: Any, **_: object) -> None:
        counts[kinds.get(model.name, "DELETE")] += 1

    mailbox._client.meta.events.register("after-call.s3", counted)
    put, get = mailbox.put_if_absent, mailbox.get

    async def counted_put(key: str, data: bytes) -> Any:
        counts["up"] += len(data)
        return await put(key, data)

    async def counted_get(key: str) -> Any:
        data = await get(key)
        counts["down"] += len(data or b"")
        return data

    mailbox.put_if_absent, mailbox.get = counted_put, counted_get
    algorithm = gm.DiLoCo(
        sync_every=PERIOD,
        fragments=1,
        in_flight=1,
        alignment=gm.Carry(),
        quorum_size=SITES - 1,
        merge=gm.WeightedMean(),
        delta_dtype="F4",
        commit_dtype="F4",
        momentum_dtype="BF16",
        residual_dtype="BF16",
        flush_on_close=True,
        **common.OUTER,
    )
    leases = {"lease_every": LOST_AFTER_S / 2, "lease_timeout": LOST_AFTER_S} if kills else {}
    session = gm.Session(
        _module(params),
        algorithm=algorithm,
        mailbox=mailbox,
        compression="zstd",
        callbacks=(),
        **leases,
    )

    def step(indices: Array) -> int:
        # It does not tell the progress of a run, so the rate follows the clock.
        share = (time.monotonic() - began) / (1.05 * STEPS * STEP_S)
        inner.param_groups[0]["lr"] = 3e-3 * max(0.0, 1 - share)
        _compute(params, indices, path)
        inner.step()
        return len(indices)

    order = np.random.default_rng(0).permutation(SAMPLES).reshape(-1, PERIOD, BATCH)
    units = {f"unit-{number:03d}": unit for number, unit in enumerate(order)}
    session.run(step, gm.SharedQueue(units, iter, prefetch=2))
    path.with_suffix(".json").write_text(json.dumps(counts))


def _result_of_ours(server: Server, run: str) -> tuple[int, float]:
    client = Client(server.store(run))
    model = Run(Log(client).settings, client)
    return model.load_newest().ledger.merged, common.held_out_loss(model.tensors())


def _write_their_result(run: str, path: Path) -> None:
    import gradientmail as gm
    from gradientmail.clock import MonotonicClock
    from gradientmail.protocol import Exchange

    params, mailbox = common.network(0, solo())[0], gm.S3Mailbox(BUCKET, run, region="us-east-1")
    gm.align(_module(params), mailbox=mailbox)
    rounds = asyncio.run(Exchange(mailbox, clock=MonotonicClock()).rounds_after(-1))
    merged = sum(each.tokens for record in rounds for each in record.participants)
    path.write_text(json.dumps([merged, common.held_out_loss(params)]))


@dataclass
class Outcome:
    """Of one run; ``counts`` has requests and bytes per site and period of steps."""

    merged: int
    loss: float
    blocked: float
    seconds: float
    counts: dict[str, float]

    @property
    def dollars(self) -> float:
        """For the requests of a site in an hour."""
        per_round = sum(price * self.counts.get(kind, 0) for kind, price in PRICES.items())
        return per_round * 3600 / (PERIOD * STEP_S)


def _train(server: Server, kills: bool, job: Any) -> Outcome:
    run, numbers, chosen = f"{job.__name__}-{kills:d}", count(), random.Random(0)
    with tempfile.TemporaryDirectory() as name:
        folder, began = Path(name), time.monotonic()

        def start() -> Any:
            path = folder / str(next(numbers))
            return common.start(job, server.environment, run, path, began, kills)

        jobs = [start() for _ in range(SITES)]
        try:
            for share, victims in KILLS if kills else ():
                time.sleep(max(0.0, began + share * STEPS * STEP_S - time.monotonic()))
                for index in chosen.sample(range(SITES), victims):
                    jobs[index].kill()
                    jobs[index] = start()
            for each in jobs:
                each.join(4 * STEPS * STEP_S)
                if each.exitcode != 0:
                    raise RuntimeError(f"a job of {run} ended with {each.exitcode}")
        finally:
            for each in jobs:
                each.kill()
        seconds = time.monotonic() - began
        steps = [np.loadtxt(path, ndmin=2) for path in folder.glob("*.steps")]
        spans = sum(it[-1, 1] - it[0, 0] for it in steps)
        blocked = 1 - sum((it[:, 1] - it[:, 0]).sum() for it in steps) / spans
        counts = sum(
            (Counter(json.loads(it.read_text())) for it in folder.glob("*.json")), Counter()
        )
        if job is ours:
            merged, loss = _result_of_ours(server, run)
        else:
            common.start(_write_their_result, server.environment, run, folder / "result").join()
            merged, loss = json.loads((folder / "result").read_text())
    rounds = SITES * STEPS / PERIOD
    return Outcome(merged, loss, blocked, seconds, {k: n / rounds for k, n in counts.items()})


def rows() -> Iterator[str]:
    with seaweed() as server, ThreadPoolExecutor(2) as pool:
        # Otherwise the first jobs would wait for the server and for the libraries.
        Client(server.store("first")).probe(race=True)
        common.start(time.sleep, {}, 0).join()
        for kills in (False, True):
            we, they = both = list(pool.map(partial(_train, server, kills), (ours, theirs)))
            when = f"{sum(victims for _, victims in KILLS)} kills: " * kills
            shares = [f"{100 * it.merged / SAMPLES:.1f} %" for it in both]
            yield row(f"{when}samples in the model", shares[0], shares[1])
            yield row(f"{when}bits per character", f"{we.loss:.3f}", f"{they.loss:.3f}")
            yield row(f"{when}time of the run", f"{we.seconds:.0f} s", f"{they.seconds:.0f} s")
            most = 5 if kills else 2
            blocked = [f"{100 * it.blocked:.1f} %" for it in both]
            goal = f"under {most} %", 100 * we.blocked < most
            yield row(f"{when}time blocked", blocked[0], blocked[1], *goal)
            if kills:
                continue
            up, down = ([f"{it.counts[way] / 1e3:.0f} kB" for it in both] for way in ("up", "down"))
            is_half = we.counts["up"] <= they.counts["up"] / 2
            yield row("upload per site and round", up[0], up[1], "at most half", is_half)
            yield row("download per site and round", down[0], down[1])
            kinds = ("GET", "PUT", "LIST")
            made = [", ".join(f"{it.counts[kind]:.1f}" for kind in kinds) for it in both]
            yield row("GET, PUT, LIST per site and round", made[0], made[1])
            costs = f"${we.dollars:.3f}", f"${they.dollars:.3f}"
            is_fifth = we.dollars <= they.dollars / 5
            yield row("cost of requests per site and hour", *costs, "at most a fifth", is_fifth)
