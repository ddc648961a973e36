"""Programs that show how a job times and uses the simulated device; the argument names one.

Each rank saves what its program returns.
"""

import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

sys.path.append(str(Path(__file__).parents[1]))
from support.accelerator import BACKEND, KIND, SIM, device_of

MODULE = torch.get_device_module(KIND)
KERNELS = torch.library.Library("slow", "DEF")
KERNELS.define("kernel(Tensor(a!) on, float seconds) -> ()")
KERNELS.impl("kernel", lambda on, seconds: time.sleep(seconds), "CPU")


def native_kernel(seconds):
    """Keeps the current stream busy, without running Python."""
    torch.ops.sim.await_work(torch.empty(1, device=DEVICE), DONE.boxed(), seconds)


def steps(count, width=16, layers=1, kernel_s=0.0):
    """Yields the wrapper after each backward pass. The program never reads its loss."""
    net = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(layers)))
    model = DistributedDataParallel(net.to(DEVICE))
    optimizer, x = torch.optim.SGD(model.parameters(), 0.01), torch.ones(2, width, device=DEVICE)
    for _ in range(count):
        optimizer.zero_grad()
        loss = model(x).mean()
        if kernel_s:
            torch.ops.slow.kernel(torch.empty(1, device=DEVICE), kernel_s)
        loss.backward()
        yield model
        optimizer.step()


def training_of(model):
    return sys.modules["localsgd.wrap.ddp"].WRAPPERS[id(model)].passes.training


def long_kernels():
    for _ in steps(32, kernel_s=0.1):
        pass
    torch.accelerator.synchronize()


def slow_means():
    """A step computes for 0.05 s, and waits for three times as long."""
    SIM.configure(link_bytes_per_s=1024 / 0.15)
    for _ in steps(16, kernel_s=0.05):
        pass
    torch.accelerator.synchronize()


def slow_collective():
    SIM.configure(link_bytes_per_s=4 / 0.15)
    for _ in steps(24, kernel_s=0.05):
        dist.all_reduce(torch.ones(1, device=DEVICE))
    torch.accelerator.synchronize()


def slow_first_pass():
    """The number of exact steps, if a mean takes 2 s, and only the first pass takes as long."""
    SIM.configure(link_bytes_per_s=2**20 / 2)
    forward = nn.Sequential.forward
    pauses = [2.0]
    nn.Sequential.forward = lambda *given: (pauses and time.sleep(pauses.pop()), forward(*given))[1]
    for step, model in enumerate(steps(4, width=512)):
        if training_of(model).setting.options():
            return step
    return 4


def slow_connection():
    """The longest timed step, and whether the last mean had ended whenever a group was made."""
    ends, had_ended, new_group = [], [], dist.new_group

    def slowly(*arguments, **options):
        had_ended.append(not ends or ends[-1].query())
        time.sleep(3)
        return new_group(*arguments, **options)

    dist.new_group = slowly
    longest_s = 0.0
    for model in steps(40):
        native_kernel(0.02)
        ends.append(torch.accelerator.current_stream().record_event())
        laps = training_of(model).averager.rule.stopwatch.laps
        longest_s = max([longest_s, *(lap.whole_s for lap in laps)])
    return longest_s, had_ended


def slow_loader():
    """The last period, if the host needs as long for a batch as the device for its pass."""
    SIM.configure(link_bytes_per_s=4 * 64 * 64)
    model = DistributedDataParallel(nn.Linear(64, 64, bias=False).to(DEVICE))
    optimizer = torch.optim.AdamW(model.parameters())
    x = torch.randn(8, 64).to(DEVICE)
    for _ in range(24):
        time.sleep(0.15)
        optimizer.zero_grad()
        native_kernel(0.15)
        model(x).square().mean().backward()
        optimizer.step()
    return training_of(model).setting.period


def reads_its_loss():
    """The periods of all steps, if host and device take turns in every setting."""
    SIM.configure(link_bytes_per_s=2 * 64 * 64)
    model = DistributedDataParallel(nn.Linear(64, 64, bias=False).to(DEVICE))
    optimizer = torch.optim.AdamW(model.parameters())
    x = torch.randn(8, 64).to(DEVICE)
    periods = set()
    for step in range(18):
        time.sleep(0.6)
        optimizer.zero_grad()
        loss = model(x).square().mean()
        # The first guess knows only the host's time of this pass. Against a millisecond, the
        # probe of a busy machine would seem to call for local steps.
        if step == 0:
            time.sleep(0.2)
        native_kernel(0.6)
        loss.backward()
        optimizer.step()
        loss.item()
        periods.add(training_of(model).setting.period)
    return periods


def full_device():
    """The peak of local steps relative to that of DDP, on a device that is 5 % larger than that."""
    nbytes = 8 * 4 * 800 * 800
    MODULE.mem_get_info = lambda _: (3 * nbytes // 20, 0)
    MODULE.memory_reserved = MODULE.max_memory_allocated = lambda _: 3 * nbytes
    peaks = []
    for _ in steps(14, width=800, layers=8):
        torch.accelerator.synchronize()
        peaks.append(SIM.counters()["peak"])
        torch.accelerator.reset_peak_memory_stats()
    return max(peaks[4:]) / peaks[2]


dist.init_process_group(BACKEND)
DEVICE = device_of(dist.get_rank())
DONE = dist.ProcessGroupGloo(dist.HashStore(), 0, 1).barrier()
torch.save(globals()[sys.argv[1]](), f"result-{dist.get_rank()}.pt")
dist.barrier()
