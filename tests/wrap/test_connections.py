"""The job's own settings under ``localsgd wrap``: hosts, timeout, restarts and names."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch.distributed as dist

from integration.on_hosts import hosts_up
from localsgd.torch.distributed.backends import new_keys
from support.watchdog import JOB_S
from support.wrapped_jobs import PROGRAMS, WRAP, Job, assert_switches, fixed, run_forked

pytestmark = pytest.mark.long


@pytest.mark.parametrize("hosts", ["1+1", "2+2"])
def test_each_setting_averages_the_gradients_of_its_ranks(tmp_path, hosts):
    """``test_wrapped_training.py`` has uneven hosts."""
    assert_switches(tmp_path, hosts)


@pytest.mark.parametrize(
    ("variables", "seconds"), [({}, 7200), ({"LOCALSGD_DEADLINE_S": "99"}, 99)]
)
def test_rounds_wait_as_long_as_the_program_allows(tmp_path, variables, seconds):
    job = Job(["troubles.py", "allows_two_hours"], tmp_path, {**fixed(period=4), **variables})
    run_forked([job], wrapped=True)
    assert job.codes == [0, 0] and f"deadline {seconds}\n" in job.said


def test_restarted_ranks_do_not_see_the_keys_of_earlier_attempts():
    store = dist.HashStore()

    def attempt(rank):
        own = new_keys(store, rank, 3)
        own.set(f"rank {rank}", "here")
        own.wait([f"rank {it}" for it in range(3)])
        return own.add("arrivals", 1)

    with ThreadPoolExecutor(3) as pool:
        for _ in range(3):
            assert sorted(pool.map(attempt, range(3))) == [1, 2, 3]
            # A rank that was killed while it connected.
            store.set("question/2", "lost")


def test_restarted_ranks_do_not_connect_to_the_addresses_of_earlier_attempts(tmp_path):
    """As under torchrun, the store outlives them. One rank after the other is late."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    variables = {"MASTER_PORT": str(store.port), "TORCHELASTIC_USE_AGENT_STORE": "True"}
    variables |= {"TORCHELASTIC_MAX_RESTARTS": "3", "TORCHELASTIC_RESTART_COUNT": "0"}
    (program := tmp_path / "late.py").write_text(
        "import datetime, os, sys, time, torch.distributed as dist\n"
        "time.sleep(0.5 * (os.environ['RANK'] == sys.argv[1]))\n"
        "dist.init_process_group('gloo', timeout=datetime.timedelta(seconds=30))\n"
        "dist.barrier(dist.new_group())\n"
    )
    for late in "010101":
        run_forked([job := Job([program, late], tmp_path, variables)], wrapped=True)
        assert job.codes == [0, 0], job.said


def test_ranks_meet_after_a_host_has_rebooted_and_counts_its_restarts_from_0(tmp_path):
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    variables = {"MASTER_PORT": str(store.port), "TORCHELASTIC_USE_AGENT_STORE": "True"}
    (program := tmp_path / "own_loop.py").write_text(
        "import os, sys\n"
        "os.environ['TORCHELASTIC_RESTART_COUNT'] = sys.argv[1][int(os.environ['RANK'])]\n"
        "from localsgd.torch import world\n"
        "assert world().collect(1) == [1, 1]\n"
    )
    for restarts in ("00", "10"):
        run_forked([job := Job([program, restarts], tmp_path, variables)], wrapped=False)
        assert job.codes == [0, 0], job.said


def test_on_a_slow_link_to_a_named_host_only_long_steps_send_exact_gradients(tmp_path):
    """The first machine's name means 127.0.1.1 there, as on Debian."""

    def on(host):
        names = ["127.0.1.1 h0\n", "127.0.1.1 h1\n10.77.0.1 h0\n"][host]
        (file := tmp_path / f"names-{host}").write_text(f"127.0.0.1 localhost\n{names}")
        script = (
            f"mount --bind {file} /etc/hosts && mount --bind /dev/null /etc/resolv.conf && "
            f"env -u LOCALSGD_LISTEN -u GLOO_SOCKET_IFNAME RANK={host} WORLD_SIZE=2 "
            "LOCAL_WORLD_SIZE=1 MASTER_ADDR=h0 MASTER_PORT=29500 OMP_NUM_THREADS=1 "
            f"{' '.join(WRAP)} --local-steps {sys.executable} {PROGRAMS / 'first_steps.py'}"
        )
        return hosts.run_on(host, ["unshare", "--mount", "sh", "-c", script], timeout_s=JOB_S)

    with hosts_up([1, 1], rate_gbit=0.01) as hosts, ThreadPoolExecutor() as pool:
        for rank, ended in enumerate(pool.map(on, (0, 1))):
            assert ended.returncode == 0, ended.stderr
            interface, accumulated, hopeless = ended.stdout.split()
            assert interface.endswith("eth0")
            assert (float(accumulated), float(hopeless)) == (1.5, rank + 1)
