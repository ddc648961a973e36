"""Connects the ranks of a job through torch.distributed, whatever has started them.

    dist.init_process_group("gloo", init_method="localsgd://")

Under ``torchrun`` this is the same as ``env://``. Under ``localsgd run``, ``mpirun`` and ``srun``,
rank 0 opens the store through which torch's ranks find each other, and sends them its address over
MPI.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch.distributed

from localsgd import comm as communication
from localsgd.checks import agreed
from localsgd.comm import Communicator
from localsgd.comm.addresses import interface_with, listen, listening_address, own_addresses
from localsgd.comm.waiting import launcher

# type: torch does not say what it exports
_DIST: Any = torch.distributed

GLOO_INTERFACE = "GLOO_SOCKET_IFNAME"
TIMEOUT = timedelta(minutes=30)


def _meet(url: str, timeout: timedelta = TIMEOUT, **options: Any) -> Iterator[Any]:
    """Called by torch for addresses of this scheme; returns the store, the rank and the size."""
    if launcher() == "torchrun":
        choose_interface()
        yield from _DIST.rendezvous("env://", timeout=timeout, **options)
        return
    comm = communication.world()
    choose_interface(address for known in comm.collect(own_addresses()) for address in known)
    yield open_store(comm, timeout), comm.rank, comm.size


def choose_interface(addresses: Iterable[str] = ()) -> None:
    """Makes the gloo groups of torch use the network that localsgd uses for ranks there.

    gloo would take the address of the host's name, which may be a loopback address.
    """
    others = {*addresses}.difference(own_addresses())
    if others or os.environ.get("LOCALSGD_LISTEN"):
        interface = interface_with(listening_address(others, anyone=False))
        if interface:
            os.environ.setdefault(GLOO_INTERFACE, interface)


def open_store(comm: Communicator, timeout: timedelta) -> Any:
    """A store of torch on rank 0 of a group. Collective.

    Raises:
        OSError, ValueError: if this rank cannot open or reach it.
        MismatchError: on the other ranks in that case.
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
        )

    def connect() -> Any:
        if served is not None:
            return served
        host = _reached(addresses[0], port, own=addresses[comm.rank])
        return _DIST.TCPStore(host, port, comm.size, timeout=timeout, wait_for_workers=False)

    served = agreed(comm, "stores of torch.distributed", serve, lambda _: ())
    port = comm.collect(None if served is None else served.port)[0]
    return agreed(comm, "stores of torch.distributed", connect, lambda _: ())


def _reached(addresses: Sequence[str], port: int, *, own: Sequence[str]) -> str:
    """The address at which this rank reaches the store.

    Raises:
        ConnectionError: if there is none.
    """
    # Every host has a loopback address, which comes last; only rank 0's host reaches rank 0 there.
    for address in addresses if addresses == own else addresses[:-1]:
        with suppress(OSError), socket.create_connection((address, port), timeout=5):
            return address
    raise ConnectionError(
        f"rank 0 must be reached for torch.distributed, got no connection to port {port} at "
        f"{', '.join(addresses)}: set LOCALSGD_LISTEN to the network that joins the hosts"
    )


if torch.distributed.is_available():
    _DIST.register_rendezvous_handler("localsgd", _meet)
