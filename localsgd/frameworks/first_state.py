"""Sends the state that rank 0 has saved to all ranks, as JSON and arrays and never as a pickle."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from localsgd.comm import Communicator
from localsgd.comm.support.log import log
from localsgd.core.state import SAVED_BY
from localsgd.operations.checkpoint.disks import send_bytes
from localsgd.operations.checkpoint.folder import on_all
from localsgd.operations.checkpoint.rank_files import packed, unpacked
from localsgd.store.tree import flattened, restored
from localsgd.torch.model import with_arrays, with_tensors


def state_of_first(comm: Communicator, load: Callable[[], Any], why: str) -> Any:
    """What ``load`` returns on rank 0, on every rank. Collective.

    Args:
        why: the reason, for the message that rank 0 prints.

    Raises:
        CheckpointError: on every rank, if it cannot be loaded, or has objects that need a pickle.
    """
    state, data, pieces = None, b"", list[bytes]()

    def pack() -> int:
        nonlocal state, data
        if comm.rank == 0:
            state = load()
            data = packed(*flattened(with_arrays(state))) if comm.size > 1 else b""
            log.warning(
                f"{why}, so all workers continue with the model and optimizer of rank 0. Outer "
                "momentum and what compression had not sent start again, and the run does not "
                "continue bit for bit"
            )
        return len(data)

    nbytes = on_all(comm, f"{why}, and cannot be sent (copy it to every host)", pack)[0]
    others = range(1, comm.size)
    send_bytes(comm, 0, others, nbytes, lambda at, count: data[at : at + count], pieces.append)
    return with_tensors(restored(*unpacked(b"".join(pieces)))) if comm.rank else state


def savers_of(optimizer: Any) -> int:
    """How many ranks have parts of the outer state in a ``state_dict``; 0 if it is not in parts."""
    return int((optimizer.get("averager", {}).get(SAVED_BY) or {}).get("size", 0))


def without_own_part(state: Any) -> Any:
    """A ``rank_state`` without its part of the outer state; ``AutoSGD`` leaves that out itself."""
    for optimizer in state["optimizers"]:
        if savers_of(optimizer) and "settings" not in optimizer["averager"]:
            del optimizer["averager"]
            # SCAFFOLD's state is its control variates, which must add up to zero.
            if optimizer["param_groups"][0].pop("sum_of_rates", None) is not None:
                optimizer["state"] = {}
    return state
