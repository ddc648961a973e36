"""Captures CUDA graphs, also on the simulated device."""

from contextlib import contextmanager

import torch

from localsgd.torch.device.side_stream import using
from support.accelerator import SIM


@contextmanager
def capturing(stream, mode="global"):
    """The stream must not be the default one."""
    graph = torch.cuda.CUDAGraph()
    with using(stream):
        graph.capture_begin(capture_error_mode=mode)
        try:
            yield graph
        finally:
            graph.capture_end()


def captured(function):
    """A function that replays this one. The simulated device runs it again, in another capture."""
    stream = torch.accelerator.current_stream()

    def capture():
        with capturing(stream) as graph:
            function()
        return graph

    return capture if SIM else capture().replay
