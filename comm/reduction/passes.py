"""``Passes``: the arithmetic of a compressed round, for arrays on the host or tensors on a device.

With C a codec, a host with the values x takes one of two routes.

*Through owners*, where b is the last result, and e what the host has not sent so far:

    send      s = C(x + e - b)
    combine   y = outer step to the mean of all b + s; the owner sends r = C(y + e' - b)
    apply     e = x + e - (b + s)      x = b = b + r

*Directly*, where a is the anchor:

    send      s = C(x - a)
    exchange  a' = outer step to the mean of all a + s      x = a' + x - (a + s)

A direct round keeps what it has not sent in the parameters, so hosts differ afterwards. It takes
one latency instead of two and needs no arrays of errors, but n hosts send n / 2 times the bytes.

``Fused`` has the same methods in C, with the same bits.

Sources: error feedback, Karimireddy et al. (arXiv 1901.09847); on the way back as well, Tang et
al., DoubleSqueeze (arXiv 1905.05957).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ..codecs import Codec, Compression, Way, keyed_at
from ..communicator import Array
from ..dtypes import work_dtype
from .batches import Batch, Values
from .memory import Memory


class Passes:
    """One rank's arithmetic for the batches of one buffer.

    ``weights`` are those of the hosts that have one, by their number and in that order.
    """

    def __init__(
        self,
        compression: Compression,
        memory: Memory,
        home: int,
        dtypes: Mapping[Way, np.dtype[Any]],
    ) -> None:
        """
        Args:
            home: the number of this host.
            dtypes: those to which the messages of each way are decoded.
        """
        self._compression = compression
        self._memory = memory
        self._home = home
        self._dtypes = dtypes
        self._wide = work_dtype(dtypes["result"])

    def not_finite(self, values: Values) -> tuple[int, int]:
        """How many values are NaN or infinite, and the position of the first."""
        return self._memory.not_finite(values)

    def reduce(self, buffers: Sequence[Values], weights: Sequence[float]) -> Values:
        """The values of this host, from those of its ranks."""
        return self._memory.reduce(buffers, weights, self._dtypes["values"])

    def send(self, batch: Batch) -> None:
        """Fills this host's message. It changes no state, since ranks may not have agreed yet."""
        self._encode(batch, batch.values, "values", batch.messages[self._home])

    def combine(self, batch: Batch, weights: Mapping[int, float]) -> None:
        """For the owner: takes the outer step, and fills the message of the result."""
        if self._home in weights and self._compression.kept:
            # Rounds treat the values of all hosts alike.
            batch.messages[self._home] = self._encode(batch, batch.values, "values", None)
        of_hosts = self._of_hosts(batch, weights)
        if self._home in batch.messages:
            self._keep_unsent(batch, batch.values, "values", of_hosts[self._home])
        # An all-gather has nothing to reduce.
        result = self._step(batch, of_hosts, weights) if weights else batch.values
        result = self._memory.cast(result, self._dtypes["result"])
        if batch.result is None:
            self._memory.write(result, batch.buffers)
            return
        self._encode(batch, result, "result", batch.result)
        decoded = self._decode(batch, batch.result, "result")
        self._keep_unsent(batch, result, "result", decoded)
        self._continue_from(batch, decoded)

    def apply(self, batch: Batch) -> None:
        """For the other hosts: keeps what their message has lost, and takes the owner's result."""
        assert batch.result is not None
        if batch.values is not None and "values" in self._compression.kept:
            sent = self._decode(batch, batch.messages[self._home], "values")
            self._keep_unsent(batch, batch.values, "values", sent)
        self._continue_from(batch, self._decode(batch, batch.result, "result"))

    def exchange(self, batch: Batch, weights: Mapping[int, float]) -> None:
        """Completes a direct round."""
        of_hosts = self._of_hosts(batch, weights)
        lost = None if batch.values is None else batch.values - of_hosts[self._home]
        result = self._step(batch, of_hosts, weights)
        if lost is not None:
            result += lost
        self._memory.write(self._memory.cast(result, self._dtypes["result"]), batch.buffers)

    def were_finite(self) -> bool:
        """Whether all results so far were finite, if they must be."""
        return self._memory.were_finite()

    def _encode(self, batch: Batch, values: Values, way: Way, message: Array | None) -> Array:
        base = self._compression.base(batch.part)
        unsent = self._compression.unsent(batch.part, way)
        change = self._memory.cast(values, self._dtypes[way] if base is None else self._wide)
        if unsent is not None:
            change = change + unsent
        if base is not None:
            change = change - base
        return self._memory.encode(self._codec(batch, way), change, batch.lengths, message)

    def _decode(self, batch: Batch, message: Array, way: Way) -> Values:
        """The values for which a message stands, as a new array."""
        base = self._compression.base(batch.part)
        dtype = self._dtypes[way] if base is None else self._wide
        values = self._memory.decode(self._codec(batch, way), message, batch.lengths, dtype)
        if base is not None:
            values += base
        return self._memory.cast(values, self._dtypes[way])

    def _of_hosts(self, batch: Batch, weights: Mapping[int, float]) -> dict[int, Values]:
        """The values for which each host counts; an owner without a message has exact ones."""
        return {
            host: self._decode(batch, batch.messages[host], "values")
            if host in batch.messages
            else self._memory.cast(batch.values, self._dtypes["values"])
            for host in weights
        }

    def _step(
        self, batch: Batch, of_hosts: Mapping[int, Values], weights: Mapping[int, float]
    ) -> Values:
        mean = self.reduce([*of_hosts.values()], [*weights.values()])
        self._memory.update(batch.part, mean)
        return mean

    def _keep_unsent(self, batch: Batch, values: Values, way: Way, sent: Values) -> None:
        unsent = self._compression.unsent(batch.part, way)
        if unsent is not None:
            unsent += values
            unsent -= sent

    def _continue_from(self, batch: Batch, result: Values) -> None:
        base = self._compression.base(batch.part)
        if base is not None:
            base[...] = result
        self._memory.write(result, batch.buffers)

    def _codec(self, batch: Batch, way: Way) -> Codec:
        codec = self._compression.codec
        seed = self._compression.seed
        return codec if seed is None else keyed_at(codec, *seed, way, batch.part.start)
