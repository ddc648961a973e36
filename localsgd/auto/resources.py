"""What the rounds of a setting need on a host: memory, and the time of its cores."""

from __future__ import annotations

from collections.abc import Iterable

from localsgd.auto.probes import Size
from localsgd.auto.setting import Setting
from localsgd.comm.contract import Communicator
from localsgd.comm.memory import available_bytes
from localsgd.comm.units import size_in_words

# For a float32 on one core, as ``python -m benchmarks.round_cost`` measures it.
_DIRECT_S, _THROUGH_OWNERS_S = 5e-9, 8e-9
# Needs below this are not worth a collective.
_SMALL_BYTES = 64 << 20


def core_s(setting: Setting, size: Size) -> float:
    """About how long one core works for a round of the whole model."""
    return size.values * (_DIRECT_S if setting.direct else _THROUGH_OWNERS_S)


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
    fragment = max(1 / setting.fragments, size.largest / size.values)
    buffers = fragment if setting.fragments * setting.delay <= setting.period else 1.0
    if setting.fragments == 1 and not setting.delay:
        buffers = 0.0
    elif setting.delay and not is_compressed:
        buffers *= 2
    return int(kept + ranks * buffers * model)


def lack_of_memory(
    comm: Communicator, settings: Iterable[Setting], size: Size, current: Setting
) -> str | None:
    """Why a host cannot switch from the current setting to one of these; None if all can.

    Collective, unless the model is small.
    """
    settings, topology = [it for it in settings if it.period], comm.topology
    if not settings:
        return None

    def needed(setting: Setting, ranks: int) -> int:
        new, old = (host_bytes(it, size, len(topology.hosts), ranks) for it in (setting, current))
        return new - old

    # The parts of a sharded model may differ in size.
    parts = len(comm.ranks_of(comm.rank))
    if parts == 1 and all(needed(it, topology.most_neighbours) < _SMALL_BYTES for it in settings):
        return None
    own = max(needed(it, len(topology.neighbours(comm.rank))) for it in settings) * parts
    found = comm.collect_ranks([own, available_bytes()], label="the memory of the hosts")
    for rank, (wanted, free) in enumerate(found):
        if wanted > free:
            return (
                f"the rounds of AutoSGD need {size_in_words(wanted)} more memory on the host of "
                f"rank {rank}, which has {size_in_words(free)} free: give the job more memory, or "
                "pass settings={} to train synchronously"
            )
    return None
