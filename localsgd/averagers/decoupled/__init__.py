"""Asynchronous training: workers merge their parameters without waiting for each other."""

from localsgd.averagers.decoupled.averager import DecoupledAverager
from localsgd.averagers.decoupled.history import NOTES, REPLAY, Replayed, noted_in, records_in
from localsgd.averagers.decoupled.invitation import DOOR, Invitation
from localsgd.averagers.decoupled.settings import Merging, Quorum

__all__ = [
    "DOOR",
    "NOTES",
    "REPLAY",
    "DecoupledAverager",
    "Invitation",
    "Merging",
    "Quorum",
    "Replayed",
    "noted_in",
    "records_in",
]
