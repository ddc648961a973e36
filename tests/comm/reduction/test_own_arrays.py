"""A rank that is alone on its host reduces the program's arrays where they are."""

from threading import Event

import numpy as np
import pytest

from localsgd import MismatchError, ModelAverager, every, run_threads
from localsgd.comm import NotFiniteError
from localsgd.comm.chain import Chain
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
        for turn in range(len(ENDS)):
            chain = Chain(separate_arrays(own, ENDS[(turn + comm.rank) % len(ENDS)]))
            with pytest.raises(NotFiniteError, match="4 NaN or infinite"):
                comm.allreduce(chain, "mean", weight=weights[comm.rank], finite=True)
            assert same_bits(chain.joined(), expected)

    run_threads(len(weights), work, hosts=hosts)


@pytest.mark.parametrize("hosts", ["1+1", "1+1+1", "1+2"])
def test_only_messages_that_span_several_arrays_are_copies(hosts, monkeypatch):
    arrays = separate_arrays(np.zeros(COUNT, np.float32), [700_000, 700_512])
    viewed = []
    send = ThreadTransport.send

    def recorded(transport, data, dest, tag):
        if transport.rank == 0 and any(np.shares_memory(data, array) for array in arrays):
            viewed.append(data.size)
        return send(transport, data, dest, tag)

    def work(comm):
        own = arrays if comm.rank == 0 else [np.full_like(array, 3) for array in arrays]
        ModelAverager(every(1), comm).average_parameters(own)

    monkeypatch.setattr(ThreadTransport, "send", recorded)
    run_threads(3 if hosts != "1+1" else 2, work, hosts=hosts)
    assert all((array == (1.5 if hosts == "1+1" else 2)).all() for array in arrays)
    # On three hosts, a rank sends two thirds of its values, and then the results of the rest.
    sent = 4 * (COUNT - COUNT // 3 if hosts == "1+1+1" else COUNT)
    assert sent - MESSAGE_BYTES <= sum(viewed) < sent


def test_a_mismatch_changes_no_array_although_some_were_sent(monkeypatch):
    values = [some_values(rank, COUNT, "float32") for rank in range(2)]
    has_sent = Event()
    send = ThreadTransport.send

    def noted(transport, data, dest, tag):
        if data.size == MESSAGE_BYTES:
            has_sent.set()
        return send(transport, data, dest, tag)

    def work(comm):
        chain = Chain(separate_arrays(values[comm.rank], ENDS[0]))
        assert comm.rank == 0 or has_sent.wait(WAIT_S)
        with pytest.raises(MismatchError):
            comm.allreduce(chain, "mean", label=str(comm.rank))
        assert same_bits(chain.joined(), values[comm.rank])
        comm.allreduce(chain, "mean")
        assert same_bits(chain.joined(), two_level_mean(values, [1.0, 1.0], comm.topology))

    monkeypatch.setattr(ThreadTransport, "send", noted)
    run_threads(2, work, hosts="1+1")
