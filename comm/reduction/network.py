"""``NetworkLayout``: how an uncompressed reduction travels between hosts.

A host first reduces the values of its ranks. Its sums then take one of four patterns:

    WHOLE   Each rank gets the whole sum of every host, and reduces them all. That takes one
            latency and no second barrier, but many bytes, so it is for small buffers.
    SWAP    Two hosts exchange their sums, and each rank reduces the parts that it holds. That takes
            one latency, and no more bytes than the last pattern.
    OWNERS  Each part goes to its owner, which reduces and updates it and sends the result back.
    LEADERS One rank of each host reduces the whole buffer with those of the other hosts. It is for
            small buffers on many or on uneven hosts (``leader_plan.py``).

If all that a rank sends to a host fits the message with the headers, the route is SMALL
(``short_plan.py``). Otherwise chunks follow each other (``long_plan.py``), from buffers that are
SHARED in each host, or STAGED in blocks. Any arrays of a rank that is alone on its host count as
shared. The bits depend neither on the pattern nor on the route.
"""

from __future__ import annotations

from enum import IntEnum, auto
from typing import Any, NamedTuple

import numpy as np

from ..dtypes import work_dtype
from ..meeting import PairExchange, room_bytes
from .arithmetic import wide_dtype
from .one_host import Job, division
from .pipeline import STAGING_BYTES, UNDER_WAY_BYTES
from .plan import Host, Route

# The bytes that a chunk has of an atom. Each chunk evicts Python from the caches, which costs about
# as much as a short message.
_LEAST_CHUNK_BYTES = 248 << 10
_MOST_CHUNK_BYTES = 4 * _LEAST_CHUNK_BYTES
# Beyond 128 hosts, the memory in transit grows instead of the number of messages.
_CHUNK_BYTES_ON_MANY_HOSTS = 64 << 10
# The results of the first chunks travel during the latency of the last sums.
_FEWEST_CHUNKS = 4
# Without MPI, processor time matters more than latency from this length: a buffer is not swapped,
# and its chunks are this long.
_LONG_BYTES = 16 << 20
# The most that a leader sends directly to all others; more takes too long on a slow link.
_LEADER_BYTES = 64 << 10


class Pattern(IntEnum):
    WHOLE = auto()
    SWAP = auto()
    OWNERS = auto()
    LEADERS = auto()


class NetworkLayout(NamedTuple):
    """All that a plan between hosts depends on.

    Attributes:
        sizes: the lengths of the buffer's arrays.
        wide: the dtype of the sums of a host with several ranks.
        carried: the dtype of the values of several hosts, in a reduction in pairs.
        chunk_length: the most elements that a chunk has of an atom; 0 on the route SMALL.
        block_length: the elements that each rank stages at a time.
    """

    route: Route
    pattern: Pattern
    sizes: tuple[int, ...]
    dtype: np.dtype[Any]
    wide: np.dtype[Any]
    carried: np.dtype[Any]
    chunk_length: int
    block_length: int

    def block_bytes(self, ranks: int) -> int:
        return self.block_length * self.dtype.itemsize


def network_layout(
    host: Host,
    job: Job,
    sizes: tuple[int, ...],
    dtype: np.dtype[Any],
    *,
    is_shared: bool,
    block_limit: int | None,
) -> NetworkLayout:
    """The layout for a job; ranks that make the same call get the same messages.

    Args:
        block_limit: the bytes of the largest block, if no more memory can be shared.
    """
    topology = host.topology
    count = sum(sizes)
    wide = wide_dtype(job, dtype)
    # A broadcast must copy any bits.
    carried = dtype if 0.0 in job.weights else work_dtype(dtype)
    dtypes = dtype, wide, carried
    pattern = _pattern_of(host, job, count * dtype.itemsize)
    is_alone = topology.most_neighbours == 1
    most_staged = (block_limit or STAGING_BYTES) // dtype.itemsize
    # With an update, a leader's block has the mean as well.
    of_leader = count if job.update is None else count + count * wide.itemsize // dtype.itemsize
    is_staged = is_alone or of_leader <= most_staged
    if pattern is not Pattern.WHOLE and is_staged and _suits_leaders(host, job, count, dtype):
        return NetworkLayout(Route.SMALL, Pattern.LEADERS, sizes, *dtypes, 0, of_leader)
    if pattern is Pattern.WHOLE or (
        _fits_one_message(host, job, pattern, count, dtype, most_staged)
    ):
        return NetworkLayout(Route.SMALL, pattern, sizes, *dtypes, 0, 0 if is_alone else count)
    length = _chunk_length(host, job, pattern, count, dtype)
    if is_shared or is_alone:
        return NetworkLayout(Route.SHARED, pattern, sizes, *dtypes, length, 0)
    atoms, _, longest, _ = division(count, topology, host.rank)
    space = max(1, min(longest, most_staged // max(1, len(atoms))))
    length = min(length, space)
    return NetworkLayout(Route.STAGED, pattern, sizes, *dtypes, length, space * len(atoms))


def _pattern_of(host: Host, job: Job, nbytes: int) -> Pattern:
    if job.op is None or job.update is not None or not job.spread or _is_in_pairs(host):
        return Pattern.OWNERS
    if nbytes <= host.small_bytes and job.weight is None and 0.0 not in job.weights:
        return Pattern.WHOLE
    is_long = nbytes >= _LONG_BYTES and not host.mail.delays_long_messages
    return Pattern.SWAP if len(host.topology.hosts) == 2 and not is_long else Pattern.OWNERS


def _is_in_pairs(host: Host) -> bool:
    return isinstance(host.handshake.exchange, PairExchange)


def _suits_leaders(host: Host, job: Job, count: int, dtype: np.dtype[Any]) -> bool:
    topology = host.topology
    room = host.handshake.exchange.room
    if job.op is None or not job.spread:
        return False
    if _is_in_pairs(host):
        return count * work_dtype(dtype).itemsize <= room
    hosts = len(topology.hosts)
    is_even = topology.size == hosts * topology.most_neighbours
    # The bits of a host's sum may depend on the weights of other hosts.
    if is_even or topology.is_paired or job.weight is not None or 0.0 in job.weights:
        return False
    return count * wide_dtype(job, dtype).itemsize <= min(room, _LEADER_BYTES // (hosts - 1))


def _fits_one_message(
    host: Host, job: Job, pattern: Pattern, count: int, dtype: np.dtype[Any], most_staged: int
) -> bool:
    """Whether each rank's sums for a host fit one message, as they must to go with the headers."""
    topology = host.topology
    ranks = topology.most_neighbours
    hosts = len(topology.hosts)
    # Only between equal hosts do a rank's sums go to the ranks that read its headers.
    if topology.size != hosts * ranks or job.op is None or not job.spread or 0.0 in job.weights:
        return False
    # The bits of a host's sum may depend on the weights of other hosts.
    if ranks > 1 and (job.weight is not None or count > most_staged):
        return False
    length = -(-count // topology.size) * (hosts if pattern is Pattern.SWAP else 1)
    sums = dtype if ranks == 1 else wide_dtype(job, dtype)
    return length * sums.itemsize <= room_bytes(topology, host.mail)


def _chunk_length(host: Host, job: Job, pattern: Pattern, count: int, dtype: np.dtype[Any]) -> int:
    atoms, _, longest, _ = division(count, host.topology, host.rank)
    itemsize = wide_dtype(job, dtype).itemsize
    nbytes = chunk_bytes(pattern, longest * itemsize, len(host.topology.hosts))
    if pattern is Pattern.SWAP and host.topology.size == 2 and host.mail.delays_long_messages:
        # The values are then still in the cache when their mean is taken.
        nbytes = _LEAST_CHUNK_BYTES
    length = max(1, nbytes // itemsize)
    is_plain = job.op is not None and job.update is None
    if is_plain and count * dtype.itemsize >= _LONG_BYTES and not host.mail.delays_long_messages:
        return max(length, _LONG_BYTES // (len(atoms) * dtype.itemsize))
    return length


def chunk_bytes(pattern: Pattern, atom_bytes: int, hosts: int) -> int:
    """The most bytes that a chunk has of an atom."""
    wanted = _MOST_CHUNK_BYTES if pattern is Pattern.SWAP else atom_bytes // _FEWEST_CHUNKS
    wanted = min(wanted - wanted % _LEAST_CHUNK_BYTES, _MOST_CHUNK_BYTES)
    # Two chunks are in transit, and each has a sum and a result for every host.
    affordable = max(UNDER_WAY_BYTES // (4 * hosts), _CHUNK_BYTES_ON_MANY_HOSTS)
    return min(max(wanted, _LEAST_CHUNK_BYTES), affordable)


def chunk_count(atom_bytes: int, hosts: int) -> int:
    """In how many chunks an atom travels to its owner."""
    return max(1, -(-atom_bytes // chunk_bytes(Pattern.OWNERS, atom_bytes, hosts)))
