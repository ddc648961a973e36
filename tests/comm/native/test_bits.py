"""Every kernel has the bits of numpy, in seeded random cases and with every width of vectors."""

import os
from functools import partial

import numpy as np
import pytest

from localsgd import Arena, NotFiniteError, codecs, optim, outer, run_threads, solo
from localsgd.comm.codecs import Compression
from localsgd.comm.codecs.levels import Levels
from localsgd.comm.codecs.sparse import largest
from localsgd.comm.dtypes import all_finite, work_dtype
from localsgd.comm.reduction import Job, Scratch, shifted_mean
from localsgd.comm.reduction.arithmetic import Arithmetic, gather
from localsgd.comm.reduction.fused import add, apply_update
from localsgd.outer import ANCHOR, Anchor
from localsgd.outer.ramped import Ramped
from support.kernels import (
    SPECIAL,
    assert_bits_of_numpy,
    builds,
    hard_values,
    odd_length,
    unaligned,
)

pytestmark = pytest.mark.main

# Multiplies the number of cases.
EFFORT = int(os.environ.get("LOCALSGD_SEQUENCES", "1"))
DTYPES = ("bfloat16", "float32", "float64")
SCALED = (codecs.Int8, codecs.E5M2, codecs.E3M0, codecs.TwoBit, codecs.Sign)


def for_seeds(count, case):
    for seed in range(EFFORT * count):
        try:
            assert_bits_of_numpy(partial(case, seed))
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error


def some_weights(random, count):
    weights = random.choice([0.0, 1.0, 1.0, 3.0, 0.3, 1e-3], count) if random.integers(2) else 1
    weights = np.broadcast_to(weights, count).astype(float)
    weights[random.integers(count)] = 1.0
    return weights.tolist()


def some_outer(random):
    made = random.choice(
        [
            None,
            outer.SGD(0.7),
            outer.SGD(1.0, momentum=0.9),
            outer.SGD(0.7, momentum=0.9),
            outer.SGD(0.0, momentum=0.5, nesterov=True),
            outer.SGD(0.7, momentum=0.9, nesterov=True),
            outer.SlowMo(lambda: 0.1, alpha=0.8, beta=0.6),
            outer.SlowMo(lambda: 0.1, alpha=0.8, beta=0.0),
            Ramped(0.6, 3),
        ]
    )
    if made is not None:
        made.begin_round()
    return made


def outer_arrays(random, made, count, dtype, special=SPECIAL):
    arrays = {ANCHOR: hard_values(random, count, dtype, special)}
    for key in made.kept if made else ():
        arrays[key] = hard_values(random, count, work_dtype(np.dtype(dtype)), special)
    return arrays


def some_codec(random):
    return random.choice(SCALED)(int(random.choice([8, 24, 64, 256, 256, 264, 1000, 1 << 14])))


def reduced(comm, buffer, **options):
    """Takes the mean; returns the buffer, and whether the mean was finite."""
    try:
        comm.allreduce(buffer, "mean", **options)
    except NotFiniteError:
        return [buffer.copy(), np.array([False])]
    return [buffer.copy(), np.array([True])]


def test_the_mean_of_any_number_of_ranks():
    def case(seed):
        random = np.random.default_rng(seed)
        ranks, count = random.choice([2, 2, 3, 4, 5, 17, 130]), odd_length(random)
        dtype = random.choice(DTYPES)
        parts = [hard_values(random, count, dtype) for _ in range(ranks)]
        return [shifted_mean(parts, some_weights(random, ranks))]

    for_seeds(60, case)


def test_copies_between_chains_of_arrays():
    def case(seed):
        random = np.random.default_rng(seed)
        count, dtype = odd_length(random), random.choice(DTYPES)
        source, gathered, target = (hard_values(random, count, dtype) for _ in range(3))

        def chain(values):
            return np.split(values, np.sort(random.integers(count + 1, size=random.integers(4))))

        gather(chain(source), chain(gathered))
        job = Job("mean", [1.0], finite=bool(random.integers(2)))
        arithmetic = Arithmetic(job, source.dtype, Scratch(), slice(0, count))
        is_finite = arithmetic.scatter(source, chain(target))
        return [gathered, target, np.array([is_finite])]

    for_seeds(60, case)


def test_outer_steps():
    def case(seed):
        random = np.random.default_rng(seed)
        made, count, dtype = some_outer(random), odd_length(random), random.choice(DTYPES[1:])
        arrays, mean = outer_arrays(random, made, count, dtype), hard_values(random, count, dtype)
        apply_update(Anchor(arrays, np.dtype(dtype), made, 2), slice(0, count), mean)
        return [mean, *arrays.values()]

    for_seeds(60, case)


def test_a_mean_on_one_host_with_its_outer_step_and_values_that_are_not_finite():
    def case(seed):
        random = np.random.default_rng(seed)
        size, dtype = int(random.integers(1, 4)), np.dtype(random.choice(DTYPES))
        count = odd_length(random) + int(random.choice([0, 20_000]))
        made, weights = some_outer(random), some_weights(random, size)
        finite = bool(random.integers(4))

        def work(comm):
            own, shard = np.random.default_rng([seed, comm.rank]), comm.shard(count)
            arrays = outer_arrays(own, made, shard.stop - shard.start, dtype)
            update = made and Anchor(arrays, dtype, made, 2, parts=[shard])
            buffer = hard_values(own, count, dtype)
            options = {"weight": weights[comm.rank], "update": update, "finite": finite}
            return [*reduced(comm, buffer, **options), *arrays.values()]

        return [array for arrays in run_threads(size, work) for array in arrays]

    for_seeds(25, case)


@pytest.mark.parametrize("way", ["gradients", "owners", "direct"])
def test_compressed_means(way):
    def case(seed):
        random = np.random.default_rng(seed)
        hosts = random.choice(["1+1", "1+1", "2+1", "1+1+1", "1+3"])
        size, dtype = sum(map(int, hosts.split("+"))), np.dtype(random.choice(DTYPES[:2]))
        count = odd_length(random) + int(random.choice([0, 0, 20_000]))
        codec, made, weights = some_codec(random), some_outer(random), some_weights(random, size)
        finite, is_relative, feeds_back = map(bool, random.integers(2, size=3))
        # Otherwise a round that must be finite would end before its passes.
        special = SPECIAL[:7] if finite else SPECIAL

        def work(comm):
            own = np.random.default_rng([seed, comm.rank])
            held, shard = comm.held(count), comm.shard(count)
            length = sum(part.stop - part.start for part in held)
            placed, update, arrays = codec, None, {}
            if way == "direct":
                arrays = outer_arrays(own, made, length, dtype, special)
                update = Anchor(arrays, dtype, made, 2, parts=held)
                placed = Compression(codec, arrays, held, is_direct=True, is_relative=is_relative)
            elif way == "owners":
                kept = {"agreed": hard_values(own, length, dtype, special)}
                for name in ("values", "result") if feeds_back else ():
                    kept[name] = hard_values(own, length, np.float32, special)
                arrays = outer_arrays(own, made, shard.stop - shard.start, dtype, special)
                update = made and Anchor(arrays, dtype, made, 2, parts=[shard])
                placed = Compression(codec, kept, held)
                arrays = {**arrays, **kept}
            buffer = comm.allocate(count, dtype)
            buffer[:] = hard_values(own, count, dtype, special)
            if way == "direct" and finite:
                # These random anchors differ between hosts, so only some would see an overflow.
                for array in (buffer, *arrays.values()):
                    array[np.abs(array) > 1e30] = 1
            options = {"codec": placed, "update": update, "finite": finite}
            return [*reduced(comm, buffer, weight=weights[comm.rank], **options), *arrays.values()]

        return [array for arrays in run_threads(size, work, hosts=hosts) for array in arrays]

    for_seeds(15, case)


def test_codecs_with_scales():
    def case(seed):
        random = np.random.default_rng(seed)
        codec, count = some_codec(random), odd_length(random)
        values = hard_values(random, count, random.choice(DTYPES))
        message = unaligned(random, np.zeros(codec.encoded_bytes(count), np.uint8))
        codec.encode(values, message)
        codec.decode(message, values)
        _, split, _, _ = codec.places(count, 0, count)
        return [message[:split].view(np.float32), message[split:], values]

    for_seeds(200, case)


def test_random_messages_are_decoded_alike():
    def case(seed):
        random = np.random.default_rng(seed)
        codec, count = some_codec(random), odd_length(random)
        values = unaligned(random, np.zeros(count, np.float32))
        codec.decode(random.integers(256, size=codec.encoded_bytes(count), dtype="u1"), values)
        matrix = np.zeros(random.integers(1, 40, 2), np.float32)
        levels = Levels(int(random.choice([2, 4])))
        records = random.integers(256, size=(3, levels.record_bytes(*matrix.shape)), dtype="u1")
        levels.decode_sum([*records], [0.2, 0.3, 0.5], matrix)
        return [values, matrix]

    for_seeds(60, case)


def test_float16():
    def case(seed):
        random = np.random.default_rng(seed)
        values = hard_values(random, odd_length(random), np.float32)
        message = unaligned(random, np.zeros(2 * values.size, np.uint8))
        codecs.FLOAT16.encode(values, message)
        codecs.FLOAT16.decode(message, values)
        return [message.view(np.float16), values]

    for_seeds(30, case)


def test_the_largest_magnitudes():
    def case(seed):
        random = np.random.default_rng(seed)
        block, rows = odd_length(random), int(random.integers(1, 5))
        values = hard_values(random, rows * block, np.float32).reshape(rows, block)
        return [
            largest(values, int(random.integers(1, random.choice([block, 1 + block // 50]) + 1)))
        ]

    for_seeds(60, case)


def test_gradients_in_levels():
    def case(seed):
        random = np.random.default_rng(seed)
        codec = Levels(int(random.choice([2, 4])))
        shape = int(random.integers(1, 20)), 1 + odd_length(random) // 3
        records = []
        for _ in range(random.integers(1, 4)):
            matrix = hard_values(random, shape[0] * shape[1], np.float32).reshape(shape)
            records.append(unaligned(random, np.zeros(codec.record_bytes(*shape), np.uint8)))
            codec.encode(matrix, records[-1])
        codec.decode_sum(records, random.random(len(records)).tolist(), matrix)
        return [*records, matrix]

    for_seeds(100, case)


def test_inner_optimizers():
    rules = [
        (optim.SGD, {}),
        (optim.SGD, {"weight_decay": 0.01}),
        (optim.SGD, {"momentum": 0.9, "dampening": 0.3}),
        (optim.SGD, {"momentum": 0.9, "nesterov": True, "weight_decay": 0.01}),
        (optim.Adam, {}),
        (optim.Adam, {"weight_decay": 0.01, "betas": (0.8, 0.9), "eps": 1e-3}),
        (optim.AdamW, {"weight_decay": 0.1}),
    ]

    def case(seed):
        random = np.random.default_rng(seed)
        (kind, options), count = rules[seed % len(rules)], odd_length(random)
        dtype = random.choice(DTYPES[1:])
        arena = Arena({"odd": np.zeros(1, dtype), "x": hard_values(random, count, dtype)}, solo())
        optimizer = kind(arena.subset("x"), lr=0.1, **options)
        for _ in range(3):
            arena.grad["x"] = hard_values(random, count, dtype)
            optimizer.step()
        return [
            arena.flat,
            arena.grad.flat,
            *map(np.atleast_1d, optimizer.state.get("x", {}).values()),
        ]

    for_seeds(42, case)


def test_addition_in_bfloat16():
    def case(seed):
        random = np.random.default_rng(seed)
        count = odd_length(random)
        values = hard_values(random, count, "bfloat16")
        add(values, hard_values(random, count, "bfloat16"))
        return [values]

    for_seeds(20, case)


def test_the_search_for_values_that_are_not_finite():
    random = np.random.default_rng(0)
    for _ in range(100):
        values = hard_values(random, odd_length(random), random.choice(DTYPES[:2]))
        assert {kernels.all_finite(values) for kernels in builds()} == {all_finite(values)}
