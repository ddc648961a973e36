"""Local SGD with transformers, TRL, sentence-transformers, Lightning and accelerate.

A framework sees the job as it does under DDP, so its own code divides the data, chooses the device,
gathers and logs. Only the DDP wrapper and the optimizer are replaced. A framework is imported only
if the program uses it.
"""

from localsgd.frameworks.attaching import attach
from localsgd.frameworks.job import connect, private_world

__all__ = [
    "attach",
    "connect",
    "private_world",
]
