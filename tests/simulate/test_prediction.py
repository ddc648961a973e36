"""The seconds of a recorded run on another link: by hand, and against a simulation on that link."""

import numpy as np
import pytest

from localsgd import Arena, DiLoCo, LocalSGD, StreamingDiLoCo, Telemetry, codecs, optim
from localsgd.operations.telemetry import read_runs
from localsgd.operations.telemetry.curves import curves_of
from localsgd.simulate import simulate
from localsgd.simulate.prediction import link_between_hosts, predicted_curves
from support.telemetry_lines import held, logged, written

FAST = "host=1000GB/s,1ns; lan=1000GB/s,1ns"
SLOW = "host=1000GB/s,1ns; wan=20Mbit/s,10ms"

METHODS = {
    "plain": lambda inner: LocalSGD(inner, 4),
    "warm-up": lambda inner: LocalSGD(inner, 4, warmup_steps=16),
    "outer": lambda inner: DiLoCo(inner, 4),
    "compressed": lambda inner: LocalSGD(inner, 4, compress=codecs.Int8()),
    "streaming": lambda inner: StreamingDiLoCo(inner, 8, 2, delay=2),
}


def predicted_s(folder, network):
    return predicted_curves(*read_runs(folder), link_between_hosts(network))["loss"][-1].seconds


def record(folder, method, hosts, network, size):
    def train(comm):
        params = Arena({name: np.zeros(size // 2, np.float32) for name in "ab"}, comm)
        training = METHODS[method](optim.SGD(params, lr=0.1))
        with Telemetry(folder, training) as telemetry:
            for _ in range(40):
                params.grad.flat[:] = comm.rank
                training.step()
                telemetry.log(loss=1.0)

    workers = sum(map(int, hosts.split("+")))
    simulate(train, workers=workers, hosts=hosts, network=network, step_time_s=0.01)


def test_the_wait_for_the_link_is_replaced_and_that_for_a_slow_rank_stays(tmp_path):
    """Rank 1 is 2 s late, then both wait 1 s for the link. A frame carries 1,448 of 1,514 bytes."""
    end = logged(4, 20.0, 1.0) | {"sent": 10**6}
    first = held(4, 12.0, 15.0, waited_s=3.0, sent=10**6)
    second = held(4, 14.0, 15.0, waited_s=1.0, sent=10**6)
    written(tmp_path, [[first, end], [second, end]])
    assert predicted_s(tmp_path, "1Mbit/s,500ms") == pytest.approx(10 - 1 + 8 * 1514 / 1448 + 0.5)


@pytest.mark.parametrize(
    ("method", "recorded", "hosts", "size"),
    [
        ("plain", "2", "1+1", 50_000),
        ("plain", "4", "1+1+1+1", 50_000),
        ("plain", "4", "1+1+1+1", 100),
        ("plain", "8", "1+1+1+1+1+1+1+1", 25_000),
        ("plain", "2+2", "2+2", 50_000),
        ("warm-up", "2", "1+1", 10_000),
        ("outer", "2", "1+1", 10_000),
        ("compressed", "1+1", "1+1", 50_000),
        ("streaming", "2", "1+1", 50_000),
    ],
)
def test_it_is_within_a_tenth_of_a_simulation(tmp_path, method, recorded, hosts, size):
    record(tmp_path / "fast", method, recorded, FAST, size)
    record(tmp_path / "slow", method, hosts, SLOW, size)
    simulated_s = curves_of(*read_runs(tmp_path / "slow"))["loss"][-1].seconds
    assert simulated_s > 1.2 * 40 * 0.01
    assert predicted_s(tmp_path / "fast", SLOW) == pytest.approx(simulated_s, rel=0.1)


def test_compression_that_has_not_acted_is_refused(tmp_path):
    record(tmp_path, "compressed", "2", FAST, 100)
    with pytest.raises(ValueError, match="nothing is compressed.* --layout 1\\+1"):
        predicted_s(tmp_path, SLOW)
