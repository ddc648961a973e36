"""The table of combinations on the page about methods.

A cell must give the values of the combination written out by hand, on 3 workers of two
hosts. If it says "no", the attempt must raise an error before the first step.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

import numpy as np
import pytest

import localsgd
from localsgd import gossip, outer, run_threads
from support import by_hand as hand
from support.array_program import ArrayProgram
from support.by_hand import LEVELS, LOSSLESS, METHODS, NESTEROV, PERIOD, averager
from support.situations import check_cell, check_lost_worker, uneven_epochs

# For each row: the options that select the method in any averager, and those of its reference.
ROWS = {
    "local SGD": ({}, {}),
    "DiLoCo": ({"outer": NESTEROV}, {"outer": hand.nesterov}),
    "SlowMo": ({"outer": outer.SlowMo(lambda: 0.05, beta=0.6)}, {"outer": hand.heavy_ball}),
    "momentum restarts": ({"outer": hand.RESTARTS}, {"outer": hand.restarting}),
    "HeLoCo": ({"outer": outer.HeLoCo()}, {"outer": hand.heloco}),
    "sparse": ({"merge": hand.SPARSE}, {"merge": hand.of_senders}),
    "low rank": ({"merge": partial(localsgd.LowRankAverager, rank=4)}, {}),
    "directional": ({"merge": localsgd.DirectionalAverager}, {"merge": hand.by_direction}),
}
# Methods with rounds of their own: their name in METHODS, and their class.
SEPARATE = {
    "EASGD": ("EASGD", localsgd.ElasticAverager),
    "SCAFFOLD": ("SCAFFOLD", partial(localsgd.SCAFFOLD, period=PERIOD)),
    "gossip": ("D-PSGD", partial(gossip.GossipAverager, graph=gossip.ring())),
}
ADDED = {"outer optimizer": {"outer": NESTEROV}, "codec": {"compress": LOSSLESS}}
ROUNDS = {
    "streaming": (hand.streaming, hand.Streaming),
    "hierarchy": (
        partial(averager, localsgd.HierarchicalModelAverager, LEVELS),
        partial(hand.Hierarchy, first=1),
    ),
    "asynchronous": (partial(averager, hand.decoupled), hand.OnTime),
}
# Cells that are written in another way.
SPECIAL = {
    ("sparse", "codec"): {"merge": hand.SPARSE},
    ("directional", "codec"): {"merge": partial(localsgd.DirectionalAverager, compress=LOSSLESS)},
    ("directional", "asynchronous"): {"merging": localsgd.Merging("directions")},
}


def table():
    text = (Path(__file__).parents[1] / "docs/methods.md").read_text()
    lines = text[text.index("| | outer optimizer") :].partition("\n\n")[0].splitlines()
    columns, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    assert [row[0] for row in rows] == [*ROWS, *SEPARATE]
    return [(row[0], *cell) for row in rows for cell in zip(columns[1:], row[1:], strict=True)]


def method_of(row, column):
    make, reference = ROUNDS.get(column, (hand.periodic, hand.Periodic))
    added = ADDED.get(column, {})
    if row in SEPARATE:
        name, kind = SEPARATE[row]
        if column in ROUNDS:
            return make(merge=kind), None
        if row == "gossip" and added:
            return "CHOCO" if column == "codec" else "NoLoCo"
        return partial(METHODS[name][0], **added), METHODS[name][1]
    options, formulas = ROWS[row]
    if "outer" in added:
        formulas = {"outer": hand.nesterov, **formulas}
    return make(**SPECIAL.get((row, column), added | options)), partial(reference, **formulas)


def training(program):
    program.start()
    return program.finish(15)


@pytest.mark.long
@pytest.mark.parametrize(("row", "column", "cell"), table())
def test_a_cell_is_right_or_refused(row, column, cell, tmp_path):
    method = method_of(row, column)
    if column == "lost workers":
        assert cell == "yes"
        check_lost_worker(ArrayProgram, method, tmp_path)
        return
    situation = uneven_epochs if column == "uneven data" else training
    refusal = (
        r"merge|outer momentum|optim must|compress|'outer'|uneven\(\)" if cell == "no" else None
    )
    check_cell(ArrayProgram, (situation, method, refusal), "2+1", tmp_path)


@pytest.mark.parametrize("row", ["DiLoCo", "sparse", "directional"])
def test_a_round_in_the_background_is_undone_if_a_worker_is_lost(row, tmp_path):
    check_lost_worker(ArrayProgram, method_of(row, "streaming"), tmp_path)


def test_asynchronous_workers_unfreeze_a_layer_after_different_numbers_of_steps():
    """Each step adds 1; the weights of a merge depend on timing."""

    def work(comm):
        head, body = (localsgd.Arena({name: np.zeros(3)}, comm) for name in ("head", "body"))
        inner = localsgd.optim.SGD(head, lr=1.0)
        made = localsgd.DecoupledDiLoCo(inner, 4, outer_lr=1.0, outer_momentum=0.0)
        with made.uneven():
            for step in range(10 + 2 * comm.rank):
                if step == 5 + comm.rank:
                    made.add_param_group({"params": body})
                for arena in inner.arenas:
                    arena.grad.flat[:] = -1
                made.step()
        return head.flat[0], body.flat[0], made.averager.merged_samples

    first, second = run_threads(2, work, hosts="1+1")
    assert first == second
    assert 10 <= first[0] <= 14 and 5 <= first[1] <= 7 and first[2] == 22
