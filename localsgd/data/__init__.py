"""Divides samples among workers, and gives each worker its own random numbers."""

from localsgd.data.asynchronous import arrive, mark_asynchronous, states_for_joining
from localsgd.data.shards import ShardSampler
from localsgd.data.streams import RandomStreams

__all__ = [
    "RandomStreams",
    "ShardSampler",
    "arrive",
    "mark_asynchronous",
    "states_for_joining",
]
