"""A rank that is alone on its host reduces the program's arrays where they are."""

from itertools import product
from threading import Event

import numpy as np
import pytest

from localsgd import MismatchError, ModelAverager, every, run_threads
from localsgd.comm import NotFiniteError
from localsgd.comm.chain import Chain
from localsgd.comm.reduction.chunks import cut_along_arrays
from localsgd.comm.transports import ThreadTransport
from support.oracle import same_bits, some_values, two_level_mean
from support.watchdog import WAIT_S

pytestmark = [pytest.mark.main, pytest.mark.usefixtures("arithmetic")]

MESSAGE_BYTES = ThreadTransport.message_bytes
COUNT = 1_200_001
# Where arrays end: long ones, tiny ones, both with empty ones, and exactly with messages.
ENDS = [
    [400_000, 400_512, 900_000],
    range(700, COUNT, 700),
    [0, 0, 5, *range(300_000, 310_000, 100), 600_000, 600_000, COUNT],
    range(MESSAGE_BYTES // 4, COUNT, MESSAGE_BYTES // 4),
    [],
]


@pytest.fixture(autouse=True)
def as_under_mpi(monkeypatch):
    monkeypatch.setattr(ThreadTransport, "delays_long_messages", True)


def separate_arrays(values, ends):
    return [array.copy() for array in np.split(values, ends)]


@pytest.mark.parametrize(
    ("hosts", "dtype", "weights"),
    [
        ("1+1", "float32", [1.0, 1.0]),
        ("1+1", "bfloat16", [3.0, 5.0]),
        ("1+1", "float64", [0.0, 1.0]),
        ("1+2", "float32", [1.0, 3.0, 0.5]),
        ("1+1+1", "float16", [1.0, 1.0, 1.0]),
        ("1+1+1+1", "float32", [1.0, 0.0, 3.0, 0.7]),
    ],
)
def test_the_bits_do_not_depend_on_where_the_arrays_of_a_rank_end(hosts, dtype, weights):
    values = [some_values(rank, COUNT, dtype) for rank in range(len(weights))]
    places = [0, 300_050, 400_000, COUNT - 1]

    def work(comm):
        expected = two_level_mean(values, weights, comm.topology)
        own = values[comm.rank].copy()
        if comm.rank == comm.size - 1:
            own[places] = np.nan
        expected[places] = own[places]
        # At first all ranks have the same arrays, and then each has others.
        for shift, turn in product((0, comm.rank), range(len(ENDS))):
            chain = Chain(separate_arrays(own, ENDS[(turn + shift) % len(ENDS)]))
            with pytest.raises(NotFiniteError, match="4 NaN or infinite"):
                comm.allreduce(chain, "mean", weight=weights[comm.rank], finite=True)
            assert same_bits(chain.joined(), expected)

    run_threads(len(weights), work, hosts=hosts)


def bytes_sent_as_views(arrays, hosts, monkeypatch):
    """In a round in which rank 0 has these zeros."""
    size = sum(map(int, hosts.split("+")))
    viewed = []
    send = ThreadTransport.send

    def recorded(transport, data, dest, tag):
        if transport.rank == 0 and any(np.shares_memory(data, array) for array in arrays):
            viewed.append(data.size)
        return send(transport, data, dest, tag)

    def work(comm):
        own = arrays if comm.rank == 0 else [np.full_like(array, size) for array in arrays]
        ModelAverager(every(1), comm).average_parameters(own)

    monkeypatch.setattr(ThreadTransport, "send", recorded)
    run_threads(size, work, hosts=hosts)
    assert all((array == size - 1).all() for array in arrays)
    return sum(viewed)


def test_two_ranks_pack_only_small_arrays(monkeypatch):
    arrays = [np.zeros(size, np.float32) for size in (20_000, 100, 300, 700_000, 20_000, 20_000)]
    assert bytes_sent_as_views(arrays, "1+1", monkeypatch) == 4 * 760_000


# On three hosts, a rank sends two thirds of its values, and then the results of the rest.
@pytest.mark.parametrize(("hosts", "count"), [("1+1+1", COUNT - COUNT // 3), ("1+2", COUNT)])
def test_among_more_ranks_only_a_message_that_spans_arrays_is_a_copy(hosts, count, monkeypatch):
    arrays = separate_arrays(np.zeros(COUNT, np.float32), [700_000, 700_512])
    assert 0 < 4 * count - bytes_sent_as_views(arrays, hosts, monkeypatch) <= MESSAGE_BYTES


def test_large_arrays_are_cut_and_small_pieces_are_joined():
    sizes = [30_100, 10, 0, 20, 20_000, 16_000, 14_000, 1]
    cuts = cut_along_arrays(sizes, itemsize=4, longest=30_000)
    assert [cut.stop for cut in cuts] == [30_000, 30_130, 50_130, 80_130, 80_131]
    assert [cut.start for cut in cuts] == [0, *(cut.stop for cut in cuts[:-1])]


@pytest.fixture
def has_sent(monkeypatch):
    """An event that is set when a rank has sent values."""
    event = Event()
    send = ThreadTransport.send

    def noted(transport, data, dest, tag):
        if data.size > 10_000:
            event.set()
        return send(transport, data, dest, tag)

    monkeypatch.setattr(ThreadTransport, "send", noted)
    return event


def test_two_ranks_with_different_arrays_send_values_twice_only_in_the_first_round(has_sent):
    values = [some_values(rank, COUNT, "float32") for rank in range(2)]

    def work(comm):
        sent = []
        for _ in range(3):
            chain = Chain(separate_arrays(values[comm.rank], [] if comm.rank else ENDS[0]))
            before = comm.traffic.sent
            assert comm.rank == 0 or has_sent.wait(WAIT_S)
            comm.allreduce(chain, "mean")
            assert same_bits(chain.joined(), two_level_mean(values, [1.0, 1.0], comm.topology))
            sent.append(comm.traffic.sent - before)
            comm.barrier()
            has_sent.clear()
            comm.barrier()
        return sent

    first, *later = run_threads(2, work, hosts="1+1")[0]
    assert first > 4 * COUNT
    assert later == [4 * COUNT] * 2


def test_a_mismatch_changes_no_array_although_some_were_sent(has_sent):
    values = [some_values(rank, COUNT, "float32") for rank in range(2)]

    def work(comm):
        chain = Chain(separate_arrays(values[comm.rank], ENDS[0]))
        assert comm.rank == 0 or has_sent.wait(WAIT_S)
        with pytest.raises(MismatchError):
            comm.allreduce(chain, "mean", label=str(comm.rank))
        assert same_bits(chain.joined(), values[comm.rank])
        comm.allreduce(chain, "mean")
        assert same_bits(chain.joined(), two_level_mean(values, [1.0, 1.0], comm.topology))

    run_threads(2, work, hosts="1+1")
