"""How a collective begins and ends, and how its arguments are compared between the ranks."""

from .board import PAGE_BYTES, SMALL_BYTES, Board, Progress, is_alive, kill, page_bytes, state_of
from .exchange import Cargo, DirectExchange, Outbox, Sent, most_offered, room_bytes, small_bytes
from .handshake import Collective, Handshake, Header, digest, weights_in
from .pairs import PairExchange, count_stages, node_starts, paired_bytes
from .peer_monitor import ConditionTimer, PeerMonitor, process_words

__all__ = [
    "PAGE_BYTES",
    "SMALL_BYTES",
    "Board",
    "Cargo",
    "Collective",
    "ConditionTimer",
    "DirectExchange",
    "Handshake",
    "Header",
    "Outbox",
    "PairExchange",
    "PeerMonitor",
    "Progress",
    "Sent",
    "count_stages",
    "digest",
    "is_alive",
    "kill",
    "most_offered",
    "node_starts",
    "page_bytes",
    "paired_bytes",
    "process_words",
    "room_bytes",
    "small_bytes",
    "state_of",
    "weights_in",
]
