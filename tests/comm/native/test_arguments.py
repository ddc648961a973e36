"""No argument makes a kernel touch other memory; ``make test-native`` has sanitizers for that."""

import numpy as np
import pytest

from localsgd import codecs
from localsgd.comm.codecs.levels import Levels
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


def test_every_function_with_several_arguments_is_listed():
    names = {name for name in dir(builds()[0]) if name.islower() and not name.startswith("_")}
    assert names == {*valid_calls(), "all_finite", "vector_bits"}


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
    numbers = [-1, 0, 1, 3, 5, 8, 257, 1 << 31, 1 << 62, (1 << 63) - 8, -(1 << 63), 1 << 70]

    def others(entry):
        values = [None, (), "text", b"bytes", np.nan, *numbers]
        if isinstance(entry, tuple):
            values += [entry[:-1], entry + entry[-1:]]
        if isinstance(entry, np.ndarray):
            values += [
                np.zeros(entry.shape, dtype) for dtype in ("u1", "u2", "f4", "f8", "c16", "S3")
            ]
            values += [entry[:0].copy(), np.frombuffer(entry.tobytes(), entry.dtype)]
        if np.ndim(entry if isinstance(entry, np.ndarray) else 0) == 2:
            for place in np.ndindex(entry.shape):
                for number in numbers[:-1]:
                    values.append(entry.copy())
                    values[-1][place] = number
        return values

    refusals = 0
    for kernels in builds():
        for arguments in changed(valid_calls()[name], others):
            try:
                getattr(kernels, name)(*arguments)
            except (TypeError, ValueError, OverflowError, BufferError):
                refusals += 1
    assert refusals > 10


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
