"""Statistics of a rank's communication."""

from __future__ import annotations

import operator
from dataclasses import dataclass

from .support.units import seconds_in_words, size_in_words


@dataclass(frozen=True)
class Traffic:
    """How much one rank has communicated so far; ``print(comm.traffic)`` shows it with units.

    Attributes:
        calls: collectives and other operations.
        host_read, host_written: bytes read from and written to the memory of ranks on this host.
        sent, received: bytes of parameters, gradients and arrays between hosts.
        control: bytes of the headers that collectives compare between hosts.
        seconds: time in calls.
        waited_s: the part of ``seconds`` that was spent waiting for other ranks.
    """

    calls: int = 0
    host_read: int = 0
    host_written: int = 0
    sent: int = 0
    received: int = 0
    control: int = 0
    seconds: float = 0.0
    waited_s: float = 0.0

    def __str__(self) -> str:
        """
        >>> print(Traffic(3, 0, 0, 2_500_000, 2_500_000, 96, 0.5, 0.125))
        3 calls took 500 ms, of which 125 ms waiting for other ranks
        within the host: 0 read, 0 written
        between hosts: 2.5 MB sent, 2.5 MB received, and headers of 96 B
        """
        took, waited = seconds_in_words(self.seconds), seconds_in_words(self.waited_s)
        plural = "" if self.calls == 1 else "s"
        read, written = size_in_words(self.host_read), size_in_words(self.host_written)
        sent, received = size_in_words(self.sent), size_in_words(self.received)
        return (
            f"{self.calls:,} call{plural} took {took}, of which {waited} waiting for other ranks\n"
            f"within the host: {read} read, {written} written\n"
            f"between hosts: {sent} sent, {received} received, and headers of "
            f"{size_in_words(self.control)}"
        )

    def __add__(self, other: Traffic) -> Traffic:
        return Traffic(*map(operator.add, fields_of(self), fields_of(other)))

    def __sub__(self, other: Traffic) -> Traffic:
        return Traffic(*map(operator.sub, fields_of(self), fields_of(other)))


# The values of a ``Traffic`` as a tuple, with which a round computes several times as fast.
fields_of = operator.attrgetter(*Traffic.__match_args__)
