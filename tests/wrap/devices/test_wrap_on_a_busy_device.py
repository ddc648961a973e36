"""Two hosts under ``wrap``, which may share a GPU, train as on the CPU and as with DDP."""

import json

import pytest

from support.accelerator import needs_cuda
from support.wrapped_jobs import SLOW_LINK, SYNCHRONOUS, Job, assert_like_ddp, run_forked

LOCAL = {"period": 4, "bits": 4, "fragments": 1, "delay": 3}
EVERY_KIND = {2: {"bits": 8}, 4: {"bits": 4}, 6: {"bits": 2}, 8: LOCAL, 20: {"bits": 2}}


@pytest.mark.parametrize(
    ("way", "settings"),
    [
        pytest.param("kernels", EVERY_KIND, id="every setting"),
        pytest.param("capture", {0: LOCAL}, id="a capture during a round"),
        pytest.param("compile", EVERY_KIND, id="reduce-overhead", marks=needs_cuda),
    ],
)
def test_it_has_the_bits_of_the_cpu(tmp_path, way, settings):
    variables = {"LOCALSGD_WRAP": json.dumps({"settings": settings})}
    run_forked([job := Job(["busy_device.py", way], tmp_path, variables, "1+1")], wrapped=True)
    assert job.codes == [0, 0], job.said


def test_a_script_learns_as_with_ddp(tmp_path):
    modes = {"DDP": {}, "synchronous": SYNCHRONOUS, "local": SLOW_LINK}
    jobs = [Job(["on_devices.py"], tmp_path / name, mode) for name, mode in modes.items()]
    run_forked(jobs[:1], wrapped=False)
    run_forked(jobs[1:], wrapped=True)
    assert_like_ddp(*(job.results() for job in jobs))
