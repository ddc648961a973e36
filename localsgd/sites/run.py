"""``Run``: reads a run from its store. It has the ledger and the model after some entry."""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any
from zlib import crc32

import numpy as np

from localsgd.comm.communicator import Array, as_bytes
from localsgd.comm.dtypes import work_dtype
from localsgd.comm.reduction.fused import apply_update
from localsgd.outer import ANCHOR, Anchor
from localsgd.outer.ramped import Ramped
from localsgd.sites.client import Client, Damaged, Object
from localsgd.sites.ledger import Ledger, Ranges
from localsgd.sites.pieces import Block, Payload, Pieces, bytes_of, outer_named, unpacked
from localsgd.sites.records import Entry, Merge, Settings, dumped, key_of, loaded, log_key

_NUMBERS = re.compile(r"\w+/(\d+)-(\d+)-(\d+)(\.draft-\w+)?")


class Log:
    """Follows the log of a run.

    Raises:
        FileNotFoundError: if the store has no run.
        ValueError: if it is damaged, or has a newer format.
    """

    def __init__(self, client: Client) -> None:
        self.client, key = client, log_key(0)
        found = client.get(key, lambda data: (loaded(Settings, data, key), crc32(data)))
        if found is None:
            raise FileNotFoundError(f"{client.store} has no run of SharedDiLoCo")
        self.settings, total = found[0], found[0].total or found[0].samples * found[0].epochs
        self.ledger = Ledger(total, [[0, total]], found[1])

    def peek(self) -> tuple[Entry, int] | None:
        """The next entry and its checksum, if it exists."""
        key = log_key(self.ledger.next)
        found = self.client.get(key, lambda data: (loaded(Entry, data, key), crc32(data)))
        if found is not None and not self.ledger.allows(found[0]):
            raise Damaged(f"{key} does not follow from the entries before it")
        return found

    def propose(self, by: int, **fields: Any) -> tuple[Entry, int] | None:
        """Tries to create the next entry; returns it as ``peek`` does, unless another has won."""
        entry = Entry(by, self.ledger.previous, secrets.randbits(32), **fields)
        self.check_last()
        data = dumped(entry)
        return (entry, crc32(data)) if self.client.create(log_key(self.ledger.next), data) else None

    def check_last(self) -> None:
        """Raises RuntimeError unless the store still has the last entry that was read."""
        key, store = log_key(self.ledger.next - 1), self.client.store

        def compare(data: bytes) -> bool:
            if crc32(data) != self.ledger.previous:
                raise Damaged(key)
            return True

        try:
            if self.client.get(key, compare) is None:
                raise RuntimeError(f"the run in {store} was deleted")
        except Damaged:
            raise RuntimeError(
                f"{key} in {store} was replaced: the run was deleted and started again, or the "
                "store has let two writers create one object"
            ) from None

    def check_next(self, *, lists: bool = False) -> None:
        """Raises Damaged if the next entry is missing, but the one after it exists.

        Args:
            lists: whether to look for any later entry, which takes long in a long log.
        """
        after = log_key(self.ledger.next + 1)
        if lists:
            has_later = any(key >= after for key in self.client.keys("log") if "." not in key)
        else:
            has_later = self.client.get(after, len) is not None
        if has_later and self.peek() is None:
            raise Damaged(
                f"{log_key(self.ledger.next)} is missing in {self.client.store}, but later "
                "entries exist: copy the whole run"
            )

    def __iter__(self) -> Iterator[tuple[Entry, dict[int, Ranges]]]:
        """Applies the new entries to the ledger; yields each with the positions that it deals."""
        while found := self.peek():
            yield found[0], self.ledger.apply(*found)


class Run:
    """The model of a run, in the state after the entries that its log has read.

    Attributes:
        arrays: the anchor and the outer optimizer's state for each arena; changed in place.
        log: that of the snapshot that was loaded last, also while its model is still loading.
    """

    log: Log | None = None

    def __init__(self, settings: Settings, client: Client, anchors: Sequence[Array] = ()) -> None:
        """``anchors`` is the memory for the model; by default it is allocated."""
        self.settings, self.client = settings, client
        self.outer = outer_named(settings.outer) if settings.period else Ramped(0.0, 0)
        size = sum(map(bytes_of, settings.arenas))
        is_divided = 0 < settings.block <= 1 << 20 and 0 < settings.piece <= 1024
        if not (size and is_divided and all(settings.arenas)) or size >> 23 > settings.block:
            raise Damaged(f"{log_key(0)} is damaged")
        self.pieces, self.buffers = Pieces(settings), b""
        self.arrays: list[dict[str, Array]] = []
        for index, count in enumerate(self.pieces.counts):
            dtype = self.pieces.dtypes[index]
            state = {key: np.zeros(count, work_dtype(dtype)) for key in self.outer.kept}
            anchor = anchors[index] if anchors else np.zeros(count, dtype)
            self.arrays.append({ANCHOR: anchor, **state})

    def checksum(self) -> int:
        """A checksum of the model: sums of its bits, which take a tenth of the time of a CRC."""

        def sum_of(block: Block) -> int:
            values = self.arrays[block.arena][ANCHOR][block.part]
            bits = values.view(f"<u{values.itemsize}")
            return int(bits.sum(dtype=bits.dtype))

        sums = [it for piece in self.pieces for it in self.pieces.each(piece, sum_of)]
        return crc32(np.array(sums, "<u8").data)

    def tensors(self) -> dict[str, Array]:
        """The trained parameters and the buffers, by all their names."""
        groups = [*self.settings.arenas, self.settings.buffers]
        found = {}
        for index, tensors in enumerate(groups):
            is_arena = index < len(self.arrays)
            data = as_bytes(self.arrays[index][ANCHOR]) if is_arena else self.buffers
            for tensor, array in zip(tensors, unpacked(tensors, data).values(), strict=True):
                shown = array.transpose(*np.argsort(tensor.order)) if tensor.order else array
                found.update(dict.fromkeys(tensor.names, np.asarray(shown, order="C")))
        return found

    # Merges

    def fetch(self, merge: Merge, number: int) -> list[Payload]:
        """All pieces of a merge, so that a damaged one cannot leave the model half changed."""
        if merge.tag is None:
            return []
        if self.client.stopped.is_set():
            raise OSError(f"the job has stopped to read {self.client.store}")
        wanted = [
            (key_of("merges", number, merge.tag, i), self.pieces.size(i)) for i in self.pieces
        ]
        return [*self.client.each(lambda it: self.client.require(*it)[1], wanted)]

    def step(
        self,
        merge: Merge,
        payloads: Sequence[Payload],
        outer_step: int,
        before: Callable[[int, Block], None] | None = None,
    ) -> None:
        """Applies a merge to the model in one pass; calls ``before`` for each piece's blocks."""
        if not payloads:
            return
        if self.checksum() != merge.model:
            raise RuntimeError(
                f"the model here differs from that of the other sites of {self.client.store}: this "
                "machine computes other bits, or its memory is faulty"
            )
        chosen = self.outer if merge.momentum is None else Ramped(merge.momentum, 0)
        outer = chosen if merge.outer else None

        def apply(piece: int, block: Block) -> None:
            if before is not None:
                before(piece, block)
            arrays, mean = self.arrays[block.arena], self.pieces.decoded(block, payloads[piece])
            np.subtract(arrays[ANCHOR][block.part], mean, out=mean)
            apply_update(Anchor(arrays, arrays[ANCHOR].dtype, outer, outer_step), block.part, mean)

        for piece in self.pieces:
            self.pieces.each(piece, partial(apply, piece))
        self.buffers = self.pieces.buffers_in(payloads[0])

    # Snapshots

    def _views(self, piece: int, merges: int) -> list[Array]:
        """The arrays in a piece of a snapshot; before the first merge, the outer state is zero."""
        keys = [ANCHOR, *(self.outer.kept if merges else ())]
        blocks = self.pieces.blocks[piece]
        return [as_bytes(self.arrays[it.arena][key][it.part]) for it in blocks for key in keys]

    def snapshot(self, ledger: Ledger | None, tag: int) -> Iterator[Object]:
        """The objects of a snapshot, with piece 0 last; the first snapshot has no ledger."""
        merges = 0 if ledger is None else ledger.merges
        for piece in reversed([*self.pieces]):
            views = [view.data for view in self._views(piece, merges)]
            payload = b"".join([*views, b"" if piece else self.buffers])
            header = b"" if piece or ledger is None else dumped(ledger)
            yield key_of("snapshots", merges, tag, piece), payload, header

    def load(self, merges: int, tag: int, *, model: bool = True) -> Log:
        """Loads a snapshot, or only its ledger; returns the log at its entry."""
        log = Log(self.client)

        def load_piece(piece: int) -> None:
            key, views = key_of("snapshots", merges, tag, piece), self._views(piece, merges)
            size = sum(view.size for view in views) + self.pieces.buffer_bytes * (not piece)
            header, payload = self.client.require(key, size)
            if not piece:
                self.buffers = self.pieces.buffers_in(payload)
                log.ledger = loaded(Ledger, header, key) if merges else log.ledger
                self.log = log
            for view in views:
                view[...] = np.frombuffer(payload, np.uint8, view.size)
                payload = payload[view.size :]

        for _ in self.client.each(load_piece, self.pieces if model else [0]):
            pass
        for arrays in self.arrays if model and not merges else ():
            for key in self.outer.kept:
                arrays[key][...] = 0
        return log

    def snapshots(self) -> list[tuple[int, int]]:
        """The number of merges and the tag of each complete snapshot, the newest first."""
        found = [numbers for key, numbers in self.listed("snapshots") if key.endswith("-0")]
        return [it for it in reversed(found) if it[0] or it[1] == self.settings.tag]

    def load_newest(
        self, *, model: bool = True, fetch: Callable[[Merge, int], list[Payload]] | None = None
    ) -> Log:
        """Loads the newest intact snapshot and applies all later entries.

        Args:
            fetch: replaces the method of that name.

        Raises:
            Damaged: if the current model cannot be computed from what is in the store.
        """
        tried, reason = set(), "no snapshot exists"
        # A running site may meanwhile delete what this one needs, but only for a newer snapshot.
        while others := [it for it in self.snapshots() if it not in tried]:
            tried.add(others[0])
            try:
                log = self.load(*others[0], model=model)
                for entry, _ in log:
                    if model and entry.merge is not None:
                        payloads = (fetch or self.fetch)(entry.merge, log.ledger.merges)
                        self.step(entry.merge, payloads, log.ledger.outer_steps)
            except Damaged as error:
                reason = str(error)
            else:
                return log
        raise Damaged(f"the run in {self.client.store} cannot be read: {reason}")

    def delete_old(self, ledger: Ledger) -> None:
        """Deletes what the last two snapshots make needless.

        The log stays: a site that was frozen could otherwise create a deleted entry again.
        """
        old = []
        for key, (site, number) in self.listed("updates"):
            member = ledger.member(site)
            if site < ledger.next and (member is None or number < member.updates):
                old.append(key)
        oldest = min((merges for merges, _ in self.snapshots()[:2]), default=0)
        old += [key for key, (merges, _) in self.listed("snapshots") if merges < oldest]
        old += [key for key, (merges, _) in self.listed("merges") if merges <= oldest]
        self.client.delete(old)

    def listed(self, folder: str) -> list[tuple[str, tuple[int, int]]]:
        """The keys in a folder, each with its first two numbers."""
        matches = filter(None, map(_NUMBERS.fullmatch, self.client.keys(folder)))
        return [(found[0], (int(found[1]), int(found[2]))) for found in matches]
