"""The communication layer: groups of workers, collectives, and codecs."""

from . import codecs
from .codecs import BFLOAT16, FLOAT16, Cast, Codec
from .communicator import Communicator, Op, Request, Traffic, Update
from .errors import MismatchError, NotFiniteError, NoWeight, RankFailure, RankSilent
from .groups.connect import connect
from .groups.nonmember import NON_MEMBER, NonMember
from .groups.workers import Workers, all_ranks, same_part
from .groups.world import world
from .topology import Topology
from .transports import run_threads, solo, tcp_advice

__all__ = [
    "BFLOAT16",
    "FLOAT16",
    "NON_MEMBER",
    "Cast",
    "Codec",
    "Communicator",
    "MismatchError",
    "NoWeight",
    "NonMember",
    "NotFiniteError",
    "Op",
    "RankFailure",
    "RankSilent",
    "Request",
    "Topology",
    "Traffic",
    "Update",
    "Workers",
    "all_ranks",
    "codecs",
    "connect",
    "run_threads",
    "same_part",
    "solo",
    "tcp_advice",
    "world",
]
