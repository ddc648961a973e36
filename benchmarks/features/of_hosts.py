"""Rounds between two hosts, where they are compressed."""

from __future__ import annotations

from functools import partial

from benchmarks.features import by_hand
from benchmarks.features.rounds import low_rank_round, plain_round, round_with
from benchmarks.features.rows import ALL, add_row
from localsgd import codecs

add_row("round", plain_round, sizes=ALL)
add_row("LowRankAverager", low_rank_round)
for name, codec, make_round in (
    ("FLOAT16", codecs.FLOAT16, by_hand.float16),
    ("Int8", codecs.Int8(), by_hand.int8),
    ("Sign", codecs.Sign(), by_hand.sign),
    ("TopK", codecs.TopK(4096 // by_hand.SPARSITY, 4096), by_hand.top_k),
    ("RandomK", codecs.RandomK(1 / by_hand.SPARSITY), by_hand.random_k),
):
    add_row(name, round_with, partial(dict, compress=codec), make_round)
