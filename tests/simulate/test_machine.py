"""What was measured: links are fitted to times, and a file gives back what was written."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from localsgd.simulate import Cluster, Level, Link, Machine

BYTES = (4_096, 1 << 20, 1 << 25)


def level(name: str, ends: int, bandwidth_bit_s: float, latency_s: float) -> Level:
    """As a link without any disturbance gives it."""
    link = Link(name, bandwidth_bit_s, latency_s)
    seconds = [link.allreduce_s(8 * size, ends) for size in BYTES]
    if name == "between":
        hosts = Cluster(ends, 1, None, link)
        # The smallest travels with the headers, on 8 hosts in three stages.
        rounds = [hosts.round_of(size // 4, np.float32).seconds for size in BYTES[1:]]
        seconds = [latency_s * (3 if ends == 8 else 1), *rounds]
    return Level(name, ends, BYTES, tuple(seconds))


MACHINE = Machine(
    (2, 2), (level("host", 2, 80e9, 1e-5), level("between", 2, 1e9, 1e-3)), 1 << 25, 0.3, 1 << 33
)


@pytest.mark.parametrize(("bandwidth", "latency"), [(1e9, 1e-3), (80e9, 1e-5), (1e12, 0.05)])
@pytest.mark.parametrize("ends", [2, 3, 8])
def test_a_link_is_found_again_from_its_times(ends: int, bandwidth: float, latency: float) -> None:
    found = level("between", ends, bandwidth, latency).link
    assert found.bandwidth_bit_s == pytest.approx(bandwidth, rel=1e-6)
    assert found.latency_s == pytest.approx(latency, rel=1e-6)


def test_a_fit_is_of_relative_errors() -> None:
    """With a tenth more and less of two times that both are transfers, the mean of 1/1.1, 1/0.9.

    s minimises (1.1 t - s b)² / (1.1 t)² + …: s = Σ (b/t) / Σ (b/t)², with the latency at its
    bound of 0, which a line through the points would cross.
    """
    found = Level("host", 2, (1_000, 2_000), (0.9, 2.2)).link
    slopes = [8_000 / 0.9, 16_000 / 2.2]
    assert found.latency_s == 0
    assert found.bandwidth_bit_s == pytest.approx(
        sum(slope**2 for slope in slopes) / sum(slopes), rel=1e-12
    )


def test_times_that_fall_give_a_link_without_latency() -> None:
    found = Level("host", 4, (4_096, 1 << 20), (0.01, 0.005)).link
    assert found.latency_s == 0 and found.bandwidth_bit_s > 0


def test_levels_add_up_to_what_all_workers_take() -> None:
    """32 MiB: 2^28 bits at 80 Gbit/s and at 1 Gbit/s, each with one latency."""
    bits = 2.0**28
    assert MACHINE.predicted_s == pytest.approx(bits / 80e9 + 1e-5 + bits / 1e9 + 1e-3, rel=1e-6)


def test_a_file_gives_back_what_was_written(tmp_path: Path) -> None:
    path = tmp_path / "machine.json"
    MACHINE.save(str(path))
    assert Machine.load(str(path)) == MACHINE
    written = json.loads(path.read_text())
    assert written["levels"][1]["bandwidth_bit_s"] == pytest.approx(1e9)
    assert written["levels"][1]["latency_s"] == pytest.approx(1e-3)


def test_its_cluster_is_what_was_measured_or_another_of_its_links() -> None:
    measured = MACHINE.cluster()
    assert str(measured) == "2x2"
    assert measured.between is not None
    assert measured.between.bandwidth_bit_s == pytest.approx(1e9)
    assert str(MACHINE.cluster("16x8")) == "16x8"


def test_a_cluster_that_was_not_measured_says_so() -> None:
    uneven = Machine((2, 1), MACHINE.levels, 1 << 25, 0.3, 1 << 33)
    with pytest.raises(ValueError, match=r"must be given .* in size, got 2\+1"):
        uneven.cluster()
    one_host = Machine((2,), MACHINE.levels[:1], 1 << 25, 0.3, 1 << 33)
    with pytest.raises(ValueError, match="2x2 must have a link between hosts, got none"):
        one_host.cluster("2x2")


@pytest.mark.parametrize(
    ("place", "name", "value", "message"),
    [
        (1, "ends", 0, "ends must be at least 2, got 0"),
        (1, "seconds", [0.1, float("nan"), 0.1], "seconds must be finite, got nan"),
        (1, "payload_bytes", [-1, 2, 3], "payload_bytes must be at least 1, got -1"),
        (1, "seconds", [0.1], "between must have seconds for each payload, got 1"),
        (1, "bandwidth_bit_s", "fast", "must look like 100Mbit.*, got 'fast'"),
        (0, "latency_s", -1.0, "the latency of host in seconds must be at least 0, got -1"),
        (None, "seconds", -1.0, "seconds must be at least 0, got -1"),
    ],
)
def test_a_file_with_impossible_numbers_says_so(
    tmp_path: Path, place: int | None, name: str, value: object, message: str
) -> None:
    path = tmp_path / "machine.json"
    MACHINE.save(path)
    written = json.loads(path.read_text())
    (written if place is None else written["levels"][place])[name] = value
    path.write_text(json.dumps(written))
    with pytest.raises(ValueError, match=message):
        Machine.load(path)


def test_a_link_that_was_changed_by_hand_in_a_file_counts(tmp_path: Path) -> None:
    path = tmp_path / "machine.json"
    MACHINE.save(path)
    written = json.loads(path.read_text())
    written["levels"][1].update(bandwidth_bit_s=1e6, latency_s=5.0)
    path.write_text(json.dumps(written))
    assert Machine.load(path).network[1] == Link("between", 1e6, 5.0)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{", "must be written by localsgd bench, got JSONDecodeError"),
        ("[]", "must be written by localsgd bench, got TypeError"),
        ("{}", "must be written by localsgd bench, got KeyError: 'levels'"),
        (
            '{"levels": [{"name": "rack", "ends": 2, "payload_bytes": [1], "seconds": [1]}]}',
            "ValueError: a level must be host or between, got 'rack'",
        ),
    ],
)
def test_another_file_says_so(tmp_path: Path, text: str, message: str) -> None:
    path = tmp_path / "machine.json"
    path.write_text(text)
    with pytest.raises(ValueError, match=message):
        Machine.load(path)


def test_an_edited_file_may_have_units_and_a_byte_order_mark(tmp_path):
    path = tmp_path / "machine.json"
    MACHINE.save(path)
    written = json.loads(path.read_text())
    written["levels"][0].update(bandwidth_bit_s="4e10", latency_s="0")
    written["levels"][1].update(bandwidth_bit_s="2Gbit/s", latency_s="500 ms")
    path.write_text(json.dumps(written), "utf-8-sig")
    links = [(link.bandwidth_bit_s, link.latency_s) for link in Machine.load(path).network]
    assert links == [(4e10, 0.0), (2e9, 0.5)]
