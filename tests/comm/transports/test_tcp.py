"""When the kernel's settings are named as the limit of a link."""

import pytest

from localsgd.comm import tcp_advice
from localsgd.comm.transports import tcp

pytestmark = pytest.mark.main

USUAL = {
    "tcp_wmem": "4096\t16384\t4194304",
    "tcp_rmem": "4096\t131072\t6291456",
    "tcp_slow_start_after_idle": "1",
    "tcp_congestion_control": "bbr",
}
CUBIC = {"tcp_congestion_control": "cubic"}


@pytest.mark.parametrize(
    ("kernel", "connections", "peers", "round_trip_s", "bit_s", "cause"),
    [
        # As measured: 32 MB in 2.2 s over one connection.
        ({}, 1, 1, 0.2, 116e6, "buffers of 4 MiB"),
        ({}, 7, 1, 0.2, 116e6, None),
        ({}, 1, 7, 0.2, 116e6, None),
        ({}, 7, 1, 0.2, 700e6, "buffers of 4 MiB"),
        ({"tcp_rmem": "4096 4096 1048576"}, 1, 1, 0.2, 30e6, "buffers of 1 MiB"),
        (CUBIC, 1, 1, 0.06, 100e6, "starts slowly"),
        (CUBIC, 1, 1, 0.06, 1e6, None),
        (CUBIC, 1, 1, 0.0002, 10e9, None),
        (CUBIC | tcp.FOR_DISTANT_LINKS, 1, 1, 0.2, 10e9, None),
    ],
)
def test_advice_is_given_where_the_kernel_is_the_limit(
    kernel, connections, peers, round_trip_s, bit_s, cause, monkeypatch, tmp_path
):
    for name, value in (USUAL | kernel).items():
        (tmp_path / name).write_text(f"{value}\n")
    monkeypatch.setattr(tcp, "_KERNEL", tmp_path)
    monkeypatch.setattr(tcp.Connections, "per_peer", connections)
    advice = tcp_advice(round_trip_s, bit_s, peers=peers)
    if cause is None:
        assert advice is None
    else:
        assert cause in advice and "sysctl -w net.ipv4.tcp_wmem='4096 16384 134217728'" in advice


def test_there_is_no_advice_without_the_files_of_linux(monkeypatch, tmp_path):
    monkeypatch.setattr(tcp, "_KERNEL", tmp_path)
    assert tcp_advice(0.2, 116e6) is None
