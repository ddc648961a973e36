"""How a collective begins and ends, and how its arguments are compared between the ranks."""

from .board import PAGE_BYTES, SMALL_BYTES, Board, Progress, is_alive, kill, page_bytes, state_of
from .exchange import Outbox, Sent, most_offered, small_bytes
from .handshake import Collective, Comparison, Handshake, Header, digest
from .peer_monitor import ConditionTimer, PeerMonitor, process_words

__all__ = [
    "PAGE_BYTES",
    "SMALL_BYTES",
    "Board",
    "Collective",
    "Comparison",
    "ConditionTimer",
    "Handshake",
    "Header",
    "Outbox",
    "PeerMonitor",
    "Progress",
    "Sent",
    "digest",
    "is_alive",
    "kill",
    "most_offered",
    "page_bytes",
    "process_words",
    "small_bytes",
    "state_of",
]
