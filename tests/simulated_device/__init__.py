"""A torch accelerator called "sim", for tests on machines without a GPU.

    sim = simulated_device.install()        # once in a process, before the first backward pass
    model.to("sim")
    with sim.counting() as used:
        optimizer.step()
    assert used["syncs"] == used["to_host"] == 0

It is as unhelpful as a GPU is allowed to be:

- The host cannot read its memory. New and freed memory is filled with NaN.
- A stream runs only when something waits for it, so a missing wait gives wrong numbers every time.
- Copies with ``non_blocking=True`` from or to pinned memory happen at that wait. With other memory
  they are as in CUDA: the source on the host is read at once, and a copy to the host waits.
- The backend "simccl" of torch.distributed takes only tensors of the device. Its collectives run on
  their own stream, so the host does not wait for other ranks or for the link.
- ``torch.cuda.CUDAGraph`` records nothing, but its capture fails after the calls that CUDA refuses.
- Events have the times at which a device that does not put off its work would have reached them.

Kernels are those of the CPU, so results have the CPU's bits. It shows that values arrive in the
right order, and how many bytes and waits that takes. It says nothing about speed, a GPU's rounding,
drivers, NCCL's own errors, or replays of graphs. Random operators and collectives first run the
kernels of their stream, which can hide a missing wait.
"""

from simulated_device.collectives import BACKEND
from simulated_device.device import DEVICES, NAME, Simulation, install

__all__ = ["BACKEND", "DEVICES", "NAME", "Simulation", "install"]
