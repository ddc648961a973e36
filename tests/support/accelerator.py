"""The accelerator of the tests in ``devices/``: the simulated one, or real hardware.

``LOCALSGD_TEST_DEVICE=cuda`` selects real devices of that type. Importing this module installs the
simulated one otherwise, which cannot be undone, so only tests in ``devices/`` import it.
"""

from __future__ import annotations

import os

import pytest
import torch
import torch.distributed as dist

import simulated_device
from localsgd import run_threads
from localsgd.torch.distributed import groups as communicators
from support.torch_ranks import run_ranks
from support.watchdog import WAIT_S

KIND = os.environ.get("LOCALSGD_TEST_DEVICE", simulated_device.NAME)
# None on real hardware.
SIM = simulated_device.install() if KIND == simulated_device.NAME else None
# The backend of torch.distributed between devices.
BACKEND = simulated_device.BACKEND if SIM else dist.Backend.default_device_backend_map.get(KIND)

# The ways in which a device may behave, as arguments of ``SIM.configure``.
MODES = {
    "like CUDA": {},
    "other vendor": {"pageable": "late", "registers": "no"},
    "eager": {"eager": True},
}

simulated = pytest.mark.skipif(not SIM, reason="needs the counters of the simulated device")
needs_cuda = pytest.mark.skipif(KIND != "cuda", reason="needs CUDA's driver or libraries")


def device_of(rank):
    """Makes the device of a rank the current one of this thread; ranks may have to share one."""
    device = torch.device(KIND, rank % torch.accelerator.device_count())
    torch.accelerator.set_device_index(device.index)
    return device


def on_devices(size, body, **options):
    """The results of ``body(comm, device)`` on threads, each with its own device if it can."""

    def on_device(comm):
        # Ranks that shared autograd's thread of a device would wait for each other in it.
        with torch.autograd.set_multithreading_enabled(size <= torch.accelerator.device_count()):
            return body(comm, device_of(comm.rank))

    return run_threads(size, on_device, deadline_s=WAIT_S, **options)


def on_cpu(size, body, **options):
    """Like ``on_devices``, with the CPU as the device."""
    cpu = torch.device("cpu")
    return run_threads(size, lambda comm: body(comm, cpu), deadline_s=WAIT_S, **options)


def assert_same(found, wanted):
    """Compares nested tensors and arrays: bit for bit, but a real device rounds in its own way."""
    tolerances = {"rtol": 0, "atol": 0} if SIM else {"rtol": 1e-2, "atol": 1e-3}
    torch.testing.assert_close(found, wanted, check_device=False, **tolerances)


def assert_as_on_cpu(size, body, **options):
    """Demands that ``body(comm, device)`` returns the same on devices as on the CPU."""
    assert_same(on_devices(size, body, **options), on_cpu(size, body, **options))


def on_two_processes(body, hosts="1+1"):
    """The results of ``body(comm, device)`` on processes that use gloo, and may share a device."""

    def on_host(rank):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LOCALSGD_HOSTS", hosts)
            return body(communicators.world(), device_of(rank))

    return run_ranks(2, on_host)


def on_connected_devices(size, body, hosts=""):
    """The results of ``body(comm, device)`` on processes, with a backend between their devices."""
    if size > torch.accelerator.device_count():
        pytest.skip(f"needs {size} devices")

    def connected(rank):
        device = device_of(rank)
        store = dist.PrefixStore("devices", dist.distributed_c10d._get_default_store())
        dist.barrier()  # or a rank may close connections that another is still making
        dist.destroy_process_group()
        backends = f"cpu:gloo,{KIND}:{BACKEND}"
        dist.init_process_group(backends, store=store, rank=rank, world_size=size)
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LOCALSGD_HOSTS", hosts)
            return body(communicators.world(), device)

    return run_ranks(size, connected)
