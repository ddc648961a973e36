"""Connects the ranks of a job through torch.distributed, whatever has started them.

    dist.init_process_group("gloo", init_method="localsgd://")

Under ``torchrun`` the ranks find each other as with ``env://``. Under ``localsgd run``, ``mpirun``
and ``srun``, rank 0 opens the store for that, and sends its address over MPI. In both cases, gloo
and NCCL then use the network that joins the hosts.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch.distributed

from localsgd import comm as communication
from localsgd.checks import agreed
from localsgd.comm import Communicator
from localsgd.comm.machine.addresses import listen, listening_address, own_addresses
from localsgd.comm.waiting import launcher
from localsgd.torch.distributed.interfaces import (
    interface_by_routes,
    interface_by_store,
    use_interface,
)
from localsgd.torch.distributed.versions import listening_store_options

# type: torch does not say what it exports
_DIST: Any = torch.distributed

TIMEOUT = timedelta(minutes=30)

_REACHING_S = 20.0


def _meet(url: str, timeout: timedelta = TIMEOUT, **options: Any) -> Iterator[Any]:
    """Called by torch for addresses of this scheme; returns the store, the rank and the size."""
    if launcher() == "torchrun":
        # That module imports this one.
        from localsgd.torch.distributed.backends import new_keys

        _require_first_host()
        store, rank, size = next(_DIST.rendezvous("env://", timeout=timeout, **options))
        own = new_keys(_DIST.PrefixStore(f"localsgd/meeting/{size}", store), rank, size)
        use_interface(interface_by_store(own, rank, size, timeout))
        yield own, rank, size
        return
    comm = communication.world()
    use_interface(interface_by_routes(comm))
    yield open_store(comm, timeout), comm.rank, comm.size


def _require_first_host() -> None:
    """Raises ConnectionError unless torchrun's store answers, for which torch would wait long."""
    # Otherwise rank 0 opens the store, which may be late.
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":
        return
    host, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    end_s = time.monotonic() + _REACHING_S
    while True:
        try:
            socket.create_connection((host, port), max(1.0, end_s - time.monotonic())).close()
            return
        except OSError as error:
            if time.monotonic() > end_s:
                raise ConnectionError(
                    f"{socket.gethostname()} cannot reach torchrun's first host at {host}, TCP "
                    f"port {port}: {error}. Give torchrun an address that all hosts reach: "
                    "--master-addr, or with --rdzv-endpoint, each host's own as --local-addr"
                ) from None
        time.sleep(1.0)


def open_store(comm: Communicator, timeout: timedelta) -> Any:
    """A store of torch on rank 0 of a group. Collective.

    Raises:
        OSError, ValueError: if this rank cannot open or reach it.
        MismatchError: on the other ranks in that case.
    """
    return agreed(comm, "stores of torch.distributed", offer_store(comm, timeout), lambda _: ())


def offer_store(comm: Communicator, timeout: timedelta) -> Callable[[], Any]:
    """Opens a store on rank 0; returns a function that connects to it. Only this is collective.

    Raises:
        OSError, ValueError: on rank 0, if it cannot; MismatchError on the others.
    """
    addresses = comm.collect(own_addresses())

    def serve() -> Any:
        if comm.rank != 0:
            return None
        address = listening_address({it for known in addresses for it in known}, anyone=False)
        server = listen(address)
        # torch closes the socket together with the store.
        return _DIST.TCPStore(
            address or "127.0.0.1",
            server.getsockname()[1],
            comm.size,
            is_master=True,
            timeout=timeout,
            wait_for_workers=False,
            master_listen_fd=server.detach(),
            **listening_store_options(),
        )

    def connect() -> Any:
        if served is not None:
            return served
        places = addresses[0] if host == "127.0.0.1" else [host, "127.0.0.1"]
        reached = _reached(places, port, is_here=addresses[0] == addresses[comm.rank])
        return _DIST.TCPStore(reached, port, comm.size, timeout=timeout, wait_for_workers=False)

    served = agreed(comm, "stores of torch.distributed", serve, lambda _: ())
    host, port = comm.collect(None if served is None else [served.host, served.port])[0]
    return connect


def _reached(addresses: Sequence[str], port: int, *, is_here: bool) -> str:
    """The address at which this rank reaches the store.

    Raises:
        ConnectionError: if there is none.
    """
    # Every host has a loopback address, which comes last; only rank 0's host reaches rank 0 there.
    for address in addresses if is_here else addresses[:-1]:
        with suppress(OSError), socket.create_connection((address, port), timeout=5):
            return address
    raise ConnectionError(
        f"rank 0 must be reached for torch.distributed, got no connection to port {port} at "
        f"{', '.join(addresses)}: set LOCALSGD_LISTEN to the network that joins the hosts"
    )


if torch.distributed.is_available():
    _DIST.register_rendezvous_handler("localsgd", _meet)
