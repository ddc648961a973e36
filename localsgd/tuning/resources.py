"""The memory that the rounds of a setting need on a host and on its devices.

On a device, that is compared with what is left above DDP's peak. If a host has only one GPU, local
steps under ``wrap`` free DDP's buckets, which are as large as the gradients, unless the program
uses ``gradient_as_bucket_view``.

A host needs a copy of the model for each GPU if rounds are uncompressed, if the program uses
``join()``, or if it freezes or unfreezes layers in local steps. Anchor and outer momentum take 11
bytes for each float32 with four hosts. With fault tolerance and two hosts, they take 24 bytes for
float32 and 16 for bfloat16.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from localsgd.arrays import Arena
from localsgd.averagers.streaming.fragment import can_divide
from localsgd.comm.codecs.levels import Levels
from localsgd.comm.communicator import Communicator
from localsgd.comm.memory import available_bytes
from localsgd.comm.support.units import size_in_words
from localsgd.tuning.probes import Size
from localsgd.tuning.setting import Setting

# Needs below this are not worth a collective.
_SMALL_BYTES = 64 << 20
# The most that the pieces of gradients in 4 or 2 bits take, on a device or for a rank on its host.
_EXCHANGE_BYTES = 200 << 20


class Room(NamedTuple):
    """Where a model is.

    Attributes:
        device_bytes: the free bytes of its accelerator; None if there is none.
        is_in_place: whether rounds can use the memory of its arenas.
        is_divided: whether the ranks of a host divide the buffers of compressed rounds.
        local_device_bytes: what local steps need on the accelerator besides their rounds, relative
            to synchronous steps. It is negative if they need less.
        accumulates: whether a step averages several times. In 4 or 2 bits, that needs a copy of the
            gradients, which the host keeps if the accelerator has no room.
    """

    device_bytes: float | None = None
    is_in_place: bool = True
    is_divided: bool = False
    local_device_bytes: int = 0
    accumulates: bool = False

    @classmethod
    def of(cls, arenas: Sequence[Arena], *, accumulates: bool = False) -> Room:
        on_devices = [free for arena in arenas if (free := arena.free_device_bytes()) is not None]
        is_in_place = all(arena.has_memory for arena in arenas)
        local_bytes = max((arena.local_device_bytes() for arena in arenas), default=0)
        device_bytes = min(on_devices, default=None)
        return cls(device_bytes, is_in_place, can_divide(arenas), local_bytes, accumulates)


def host_bytes(setting: Setting, size: Size, hosts: int, ranks: int = 1) -> int:
    """The memory of rounds on a host with this many ranks, without models and optimizers."""
    if setting.period is None:
        return 0
    # Momentum and errors have at least 32 bits.
    model, wide = size.nbytes, max(size.nbytes, 4 * size.values)
    outer = (model if setting.outer else 0) + (wide if setting.outer_momentum else 0)
    is_compressed = setting.bits is not None and hosts > 1
    kept = outer if setting.direct else outer / hosts
    if is_compressed and not setting.direct:
        kept += model + wide + wide / hosts
    copies = 2 if setting.delay and not is_compressed else 1
    return int(kept + ranks * copies * _buffer_bytes(setting, size))


def _buffer_bytes(setting: Setting, size: Size) -> int:
    """Those of the fragments whose rounds run at the same time; none if rounds work in place."""
    if setting.period is None or (setting.fragments == 1 and not setting.delay):
        return 0
    fragment = max(1 / setting.fragments, size.largest / size.values)
    return int(size.nbytes * (fragment if _is_serial(setting) else 1))


def _is_serial(setting: Setting) -> bool:
    return setting.fragments * setting.delay <= (setting.period or 0)


class Memory:
    """Whether hosts and devices have the memory to switch from the current setting to others."""

    def __init__(self, comm: Communicator, size: Size, room: Room, current: Setting) -> None:
        self._comm = comm
        self._size = size
        self._room = room
        self._current = current

    def lack(self, settings: Sequence[Setting]) -> str | None:
        """Why a host or device cannot switch to one of these settings; None if all can.

        Collective, unless they need little.
        """
        comm, topology = self._comm, self._comm.topology
        settings = [setting for setting in settings if setting != Setting()]
        if not settings:
            return None

        def more(needs: Callable[[Setting, int], int], ranks: int) -> int:
            return max(needs(setting, ranks) for setting in settings) - needs(self._current, ranks)

        # The parts of a sharded model may differ in size.
        parts = len(comm.ranks_of(comm.rank))
        if parts == 1 and more(self._on_host, topology.most_neighbours) < _SMALL_BYTES:
            return None
        ranks = len(topology.neighbours(comm.rank))
        on_host = more(self._on_host, ranks) + max(0, more(self._kept_means, ranks))
        own = [["host", parts * on_host, available_bytes()]]
        if self._room.device_bytes is not None:
            own.append(["device", more(self._on_device, ranks), self._room.device_bytes])
        has_rounds = any(setting.period for setting in settings)
        kind = "rounds" if has_rounds else "compressed gradients"
        remedy = "synchronous=True" if has_rounds else "settings={}"
        for rank, places in enumerate(comm.collect_ranks(own, label="the memory of the hosts")):
            for place, wanted, free in places:
                if wanted > free:
                    return (
                        f"the {kind} of AutoSGD need {size_in_words(wanted)} more memory on the "
                        f"{place} of rank {rank}, which has {size_in_words(free)} free: give the "
                        f"job more memory, or pass {remedy}"
                    )
        return None

    def _on_host(self, setting: Setting, ranks: int) -> int:
        size, room = self._size, self._room
        if isinstance(setting.gradient_codec, Levels):
            return ranks * min(size.nbytes, _EXCHANGE_BYTES)
        if setting.period is None:
            # A new reducer has the whole model in one bucket, which each rank copies to encode it.
            return ranks * size.nbytes if setting.bits and not room.is_in_place else 0
        copies = ranks
        if self._is_divided(setting):
            # A rank's part of each fragment may lie at another place in its buffer.
            copies = min(ranks, setting.fragments)
        kept = host_bytes(setting, size, len(self._comm.topology.hosts), copies)
        is_copied = not (room.is_in_place or _buffer_bytes(setting, size))
        return kept + (copies * size.nbytes if is_copied else 0)

    def _kept_means(self, setting: Setting, ranks: int) -> int:
        """The copies of accumulated gradients on this host."""
        if not (self._room.accumulates and isinstance(setting.gradient_codec, Levels)):
            return 0
        left = (self._room.device_bytes or 0) - self._on_device(setting, ranks)
        return 0 if self._size.nbytes <= left else ranks * self._size.nbytes

    def _on_device(self, setting: Setting, ranks: int) -> int:
        """Relative to synchronous steps."""
        room = self._room
        if isinstance(setting.gradient_codec, Levels):
            # The devices of a host need their own communicator, as in local steps.
            return _EXCHANGE_BYTES + max(0, room.local_device_bytes)
        if setting.period is None:
            return 0
        # Tensors that are not in an arena are packed only for rounds in the background.
        is_packed = room.is_in_place or setting.delay > 0
        packed = _buffer_bytes(setting, self._size) if is_packed else 0
        return (packed // ranks if self._is_divided(setting) else packed) + room.local_device_bytes

    def _is_divided(self, setting: Setting) -> bool:
        return self._room.is_divided and setting.bits is not None and _is_serial(setting)
