"""No argument makes a kernel touch other memory; ``make test-native`` has sanitizers for that."""

import contextlib

import numpy as np
import pytest

from localsgd import codecs
from localsgd.comm.codecs.levels import Levels
from localsgd.comm.reduction.plan import Route
from support.kernels import builds, odd_length

pytestmark = pytest.mark.main

COUNT = 300
TWO_BITS = 4, 256


def valid_calls():
    """The arguments of each function; every array has its own allocation, of the least length."""

    def zeros(dtype="float32", count=COUNT):
        return np.zeros(count, dtype)

    def message():
        return zeros("uint8", 16 + 75)

    def record():
        return zeros("uint8", 10 * (2 + 8) + 30)

    def batch():
        return TWO_BITS, np.array([[0, 256, 0, 16], [256, COUNT, 8, 80]]), COUNT, zeros(), False

    def step():
        return 2, zeros("bfloat16"), zeros(), (0.3, 0.9, 0.6)

    def targets():
        return (zeros("bfloat16"), zeros("bfloat16")), True, True

    hosts = (message(), message()), (1.0, 1.0), 2.0
    return {
        "mean": (((zeros(), zeros("bfloat16")), (1.0, 2.0), 3.0), step(), targets()),
        "copy": ((zeros(count=100), zeros(count=200)), (zeros(count=299), zeros(count=1)), True),
        "add_bfloat16": (zeros("bfloat16"), zeros("bfloat16")),
        "sgd": (zeros(), zeros(), zeros(), 0.1, 0.9, 1.0, 0.0, True, False),
        "adam": (*(zeros("float64") for _ in range(4)), *[0.5] * 8),
        "encode_scaled": (TWO_BITS, zeros(count=297), zeros(count=4), zeros("uint8", 75)),
        "decode_scaled": (TWO_BITS, zeros(count=4), zeros("uint8", 75), zeros(count=297)),
        "encode_float16": (zeros(), zeros("uint8", 2 * COUNT)),
        "decode_float16": (zeros("uint8", 2 * COUNT), zeros()),
        "largest": (zeros(), 100, 7, zeros("uint16", 21)),
        "encode_levels": (zeros(), 30, 2, record()),
        "decode_levels": ((record(), record()), (0.5, 0.5), 30, 2, zeros()),
        "send": (batch(), zeros(), zeros(), message(), zeros("bool", 2)),
        "combine": (batch(), hosts, 1, zeros(), step(), True, True, targets()),
        "apply": (batch(), message(), zeros(), zeros(), message(), targets()),
        "publish": (zeros("int64", 1), 1),
        "all_reached": ((zeros("int64", 1), zeros("int64", 1)), 0),
    }


def changed(arguments, change):
    """The arguments with one entry, at any depth, replaced by each of ``change(entry)``."""
    for index, entry in enumerate(arguments):
        inner = changed(entry, change) if isinstance(entry, tuple) else ()
        for other in (*change(entry), *inner):
            yield (*arguments[:index], other, *arguments[index + 1 :])


def others(entry):
    """Wrong types, extreme numbers and changed forms of an argument."""
    numbers = [-1, 0, 1, 3, 5, 8, 257, 1 << 31, 1 << 62, (1 << 63) - 8, -(1 << 63), 1 << 70]
    values = [None, (), "text", b"bytes", np.nan, *numbers]
    if isinstance(entry, tuple):
        values += [entry[:-1], entry + entry[-1:]]
    if isinstance(entry, np.ndarray):
        values += [np.zeros(entry.shape, dtype) for dtype in ("u1", "u2", "f4", "f8", "c16", "S3")]
        values += [entry[:0].copy(), np.frombuffer(entry.tobytes(), entry.dtype)]
    if np.ndim(entry if isinstance(entry, np.ndarray) else 0) == 2:
        for place in np.ndindex(entry.shape):
            for number in numbers[:-1]:
                values.append(entry.copy())
                values[-1][place] = number
    return values


def plan_and_run(route):
    """The arguments of ``make_plan``, and those of ``run_plan`` after the plan.

    They are rank 0's, whose neighbor has passed every barrier with the same header.
    """
    pages = np.zeros(64, "uint8"), np.zeros(64, "uint8")
    pages[1][:8].view("int64")[0] = 1 << 40
    fields = 0, 8, 16, 24, 32, 40, 64
    block_bytes = {Route.SMALL: 4 * COUNT, Route.SHARED: 0, Route.STAGED: 4 * 200}[route]
    blocks = tuple(tuple(np.zeros(block_bytes, "uint8") for _ in pages) for _ in range(2))
    sizes = (COUNT,) if route is Route.SHARED else (100, 0, 200)
    arrays = tuple(np.ones(size, "float32") for size in sizes * (1 + (route is Route.SHARED)))
    shards = np.zeros(COUNT // 2, "float32"), np.zeros(COUNT // 2, "float32")
    step = None if route is Route.SMALL else (2, *shards, (0.3, 0.9, 0.6))
    callbacks = lambda: ((1.0, 2.0), 3.0), lambda: None
    return (
        (int(route), 0, pages, fields, blocks, 4, sizes, 3),
        (arrays, step, True, bytes(8), "average", 1, True, 0.0, *callbacks),
    )


def test_every_function_with_several_arguments_is_listed():
    names = {name for name in dir(builds()[0]) if name.islower() and not name.startswith("_")}
    of_plans = {"make_plan", "run_plan", "matching_arrays"}
    assert names == {*valid_calls(), *of_plans, "all_finite", "vector_bits"}


@pytest.mark.parametrize("name", valid_calls())
def test_an_array_that_is_too_short_or_strided_is_refused(name):
    def spoiled(entry):
        if not isinstance(entry, np.ndarray) or entry.ndim > 1:
            return []
        return [entry[:-1].copy(), *([entry.repeat(2)[::2]] if entry.size > 1 else [])]

    for kernels in builds():
        function, arguments = getattr(kernels, name), valid_calls()[name]
        function(*arguments)
        for wrong in changed(arguments, spoiled):
            with pytest.raises(ValueError, match="length|short|whole|contiguous"):
                function(*wrong)


@pytest.mark.parametrize("name", valid_calls())
def test_any_other_argument_gives_an_error_or_values(name):
    refusals = 0
    for kernels in builds():
        for arguments in changed(valid_calls()[name], others):
            try:
                getattr(kernels, name)(*arguments)
            except (TypeError, ValueError, OverflowError, BufferError):
                refusals += 1
    assert refusals > 10


@pytest.mark.parametrize("route", Route)
def test_a_plan_refuses_memory_that_is_too_short(route):
    def shorter(entry):
        return [entry[:-1].copy()] if isinstance(entry, np.ndarray) and entry.size else []

    for kernels in builds():
        layout, run = plan_and_run(route)
        assert kernels.run_plan(kernels.make_plan(*layout), *run)[0]
        for wrong_layout, wrong_run in changed((layout, run), shorter):
            with pytest.raises(ValueError, match="length|short"):
                kernels.run_plan(kernels.make_plan(*wrong_layout), *wrong_run)


@pytest.mark.parametrize("route", Route)
def test_any_other_argument_of_a_plan_gives_an_error_or_values(route):
    refusals = 0
    for kernels in builds():
        layout, run = plan_and_run(route)
        calls = [(layout, wrong) for wrong in changed(run, others)]
        # Last, since a wrong offset can overwrite the counter that keeps a run from waiting.
        calls += [(wrong, run) for wrong in changed(layout, others)]
        for other_layout, other_run in calls:
            try:
                kernels.run_plan(kernels.make_plan(*other_layout), *other_run)
            except (TypeError, ValueError, OverflowError, BufferError):
                refusals += 1
    assert refusals > 100


def test_any_other_tree_or_template_gives_an_error_or_no_match():
    for kernels in builds():
        tree = np.zeros((2, 3), "float32"), np.zeros(4, "float32")
        described = [(1, (2, 3)), (0, (4,))]
        template = described, np.ndarray, tree[0].dtype, "dtype", np.arange(2, dtype="uint64")
        assert list(map(id, kernels.matching_arrays(tree, template))) == [*map(id, tree[::-1])]
        for leaves in changed(tuple(described), others):
            if leaves != tuple(described):
                assert kernels.matching_arrays(tree, (list(leaves), *template[1:])) is None
        for arguments in changed((tree, template), others):
            with contextlib.suppress(TypeError, ValueError, BufferError):
                found = kernels.matching_arrays(*arguments)
                assert found is None or [array.shape for array in found] == [(4,), (2, 3)]


def test_an_output_must_be_writeable():
    values = np.ones(8, np.float32)
    values.flags.writeable = False
    with pytest.raises(ValueError, match="read-only"):
        builds()[-1].mean(([values], [1.0], 1.0), None, ([values], False, False))


def test_a_random_message_gives_values_and_a_truncated_one_an_error(monkeypatch):
    random = np.random.default_rng(0)
    kinds = [codecs.Int8, codecs.E5M2, codecs.E3M0, codecs.TwoBit, codecs.Sign]
    for kernels in builds():
        monkeypatch.setattr("localsgd.comm.native.kernels", kernels)
        for _ in range(200):
            values = np.empty(odd_length(random), np.float32)
            codec = random.choice([codecs.FLOAT16, *(kind(64) for kind in kinds)])
            message = random.integers(256, size=codec.encoded_bytes(values.size), dtype="u1")
            codec.decode(message, values)
            with pytest.raises(ValueError, match="length|size"):
                codec.decode(message[: random.integers(message.size)].copy(), values)

            levels = Levels(int(random.choice([2, 4])))
            matrix = np.empty(random.integers(1, 70, 2), np.float32)
            record = random.integers(256, size=levels.record_bytes(*matrix.shape), dtype="u1")
            levels.decode_sum([record], [1.0], matrix)
            # A record ends with up to 7 bytes of padding.
            short = record[: random.integers(record.size - 7)].copy()
            with pytest.raises(ValueError, match="too short"):
                levels.decode_sum([record, short], [0.5, 0.5], matrix)
