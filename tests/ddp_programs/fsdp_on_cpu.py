"""Gives an older torch what its FSDP2 needs on the CPU."""

import torch
import torch.distributed as dist

# gloo has refused a mean, and in torch 2.8 it returns the sum.
if torch.__version__ < (2, 13):
    _reduce_scatter = dist.reduce_scatter_tensor

    def reduce_scatter(output, input, op=dist.ReduceOp.SUM, group=None):
        _reduce_scatter(output, input, group=group)
        if op == dist.ReduceOp.AVG:
            output /= dist.get_world_size(group)

    dist.reduce_scatter_tensor = reduce_scatter

if not hasattr(torch.cpu.Stream, "record_event"):
    torch.cpu.Stream.record_event = lambda stream: torch.cpu.Event()
    torch.cpu.Stream.wait_event = lambda stream, event: None
