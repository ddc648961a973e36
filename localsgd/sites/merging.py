"""``Merger``: collects the updates of a round, checks them, and computes their compressed mean."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from statistics import median_low

import numpy as np

from localsgd.arrays import Buffers, Derived, Rule
from localsgd.comm import run_threads
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.dtypes import work_dtype
from localsgd.sites.automatic import momentum_of
from localsgd.sites.client import Damaged
from localsgd.sites.ledger import Ledger, length
from localsgd.sites.pieces import Block, Payload, unpacked
from localsgd.sites.records import Merge, Update, key_of, loaded
from localsgd.sites.run import Run

NOT_FINITE = "its update contained NaN or infinity"
# An update is refused if its norm is this many times the usual one.
_OUTLIER = 100
# If no update passes, the usual norm may be what is wrong, and rises by this factor.
_LENIENCE = 10


class Merger:
    """Makes the merges of one site.

    Attributes:
        updates: those found in this round by site, with their pieces; of other sites only piece 0.
        refused: the reason for each site whose update must not reach the model.
    """

    def __init__(self, run: Run, rules: Mapping[str, Rule]) -> None:
        self._run, self._pieces = run, run.pieces
        # A derived buffer is that of the site with most samples, until the model computes it again.
        self._rules = {n: "keep" if isinstance(it, Derived) else it for n, it in rules.items()}
        self.updates: dict[int, tuple[Update, list[Payload]]] = {}
        self.refused: dict[int, str] = {}
        # What compressing its merges has lost, by block: so far, and after the proposed merge.
        self._rest: dict[tuple[int, int], Array] = {}
        self._next_rest = self._rest

    def end_round(self, *, was_own: bool) -> None:
        """Forgets the updates, after this site's merge or another one has entered the log."""
        self._rest = self._next_rest = self._next_rest if was_own else self._rest
        self.updates, self.refused = {}, {}

    def gather(self, ledger: Ledger) -> bool:
        """Fetches new updates; returns whether the merge need not wait for others.

        It does not wait for sites without data or that missed the last round.
        """
        self.updates = {site: it for site, it in self.updates.items() if ledger.member(site)}
        is_complete = True
        for member in ledger.members.values():
            site, key = member.site, key_of("updates", member.site, member.updates, 0)
            if site in self.updates or site in self.refused:
                continue
            try:
                found = self._run.client.read(key, self._pieces.size(0))
                if found is None:
                    has_news = bool(member.lot) or site == ledger.caller
                    is_complete &= member.missed > 0 or not (member.asked and has_news)
                    continue
                update = loaded(Update, found[0], key)
                if update.run not in (None, self._run.settings.tag):
                    raise Damaged(f"{key} is left from a deleted run")
                fits = update.site == site and update.samples <= length(member.lot)
                if not fits and self._run.log is not None and self._run.log.peek():
                    # Its site may have claimed more since this one read the log.
                    is_complete = False
                    continue
                if not (fits and bool(update.steps) == bool(update.samples) == bool(found[1])):
                    raise Damaged(f"{key} does not fit the log")
                self.updates[site] = update, [found[1]]
            except Damaged as error:
                self.refused[site] = str(error)
        return is_complete

    def merged(self, ledger: Ledger, period: int) -> tuple[Merge, list[Payload]]:
        """The merge of the updates that pass all checks, without tag and times, and its pieces."""
        has_outlier = False
        while True:
            good = [
                it for site, (it, _) in sorted(self.updates.items()) if site not in self.refused
            ]
            trained, before = [it for it in good if it.weight and it.steps], len(self.refused)
            squares = {update.site: list[float]() for update in trained}
            self._next_rest = {} if trained else self._rest
            with np.errstate(all="ignore"):
                buffers = self._buffers(trained)
                payloads = [
                    self._piece(piece, ledger, trained, squares, buffers)
                    for piece in (self._pieces if trained else ())
                ]
            # Threads append in any order.
            norms = {site: math.sqrt(sum(sorted(it))) for site, it in squares.items()}
            has_outlier |= self._refuse_outliers(norms, ledger.norm)
            if len(self.refused) == before:
                break
        # Slower sites have smaller updates, and a warm-up makes later ones larger.
        longest = max(trained, key=lambda it: it.steps, default=None)
        norm = _LENIENCE * ledger.norm * has_outlier if longest is None else norms[longest.site]
        losses = [(it.loss, it.weight) for it in trained if it.loss is not None]
        weight = sum(weight for _, weight in losses)
        merge = Merge(
            took=[[it.site, it.samples, it.wants] for it in good],
            left=[it.site for it in good if it.last],
            refused={str(site): reason for site, reason in self.refused.items()},
            # With momentum, an outer step after a few steps would go as far as one after a period.
            outer=any(2 * it.steps >= period for it in trained),
            model=self._run.checksum() if trained else 0,
            tag=None,
            norm=norm,
            loss=None,
            round_s=0.0,
            work_s=0.0,
            momentum=momentum_of(self._run.settings, ledger),
            peaks=None if longest is None else longest.peaks,
        )
        loss = sum(loss * (share / weight) for loss, share in losses) if losses else None
        return replace(merge, loss=loss), payloads

    def _piece(
        self,
        piece: int,
        ledger: Ledger,
        trained: list[Update],
        squares: dict[int, list[float]],
        buffers: bytes,
    ) -> Payload:
        """A piece of the mean; appends the squared norms of each update's blocks."""
        pieces, total = self._pieces, sum(it.weight for it in trained)

        def fetch(update: Update) -> list[tuple[Update, Payload]]:
            known = self.updates[update.site][1]
            key = key_of("updates", update.site, ledger.members[str(update.site)].updates, piece)
            try:
                found = known[piece:] or self._run.client.require(key, pieces.size(piece))[1:]
            except Damaged as error:
                self.refused[update.site] = str(error)
                return []
            return [(update, found[0])]

        each = self._run.client.each if piece else map
        given = [it for found in each(fetch, trained) for it in found]

        def mean_of(block: Block) -> Array:
            where, count = (block.arena, block.part.start), block.part.stop - block.part.start
            mean = np.zeros(count, work_dtype(pieces.dtypes[block.arena]))
            mean += self._rest.get(where, 0)
            for update, payload in given:
                values = pieces.decoded(block, payload)
                squares[update.site].append(float(np.einsum("i,i", values, values)))
                mean += np.multiply(values, update.weight / total, out=values)
            self._next_rest[where] = mean
            return mean

        return pieces.encoded(piece, mean_of, buffers, keep_error=True)

    def _refuse_outliers(self, norms: dict[int, float], so_far: float) -> bool:
        """Returns whether it has refused a finite update."""
        found, steps = False, {site: self.updates[site][0].steps for site in norms}
        for site, norm in norms.items():
            # In a warm-up, an update grows with the square of its steps.
            others = [
                it * max(1, steps[site] / steps[other]) ** 2
                for other, it in norms.items()
                if other != site and 0 < it < math.inf
            ]
            usual = max(so_far, median_low(others) if len(others) > (not so_far) else 0.0)
            if not math.isfinite(norm):
                self.refused[site] = NOT_FINITE
            elif norm > _OUTLIER * usual > 0:
                self.refused[site] = f"its update had norm {norm:.3g}, and others {usual:.3g}"
                found = True
        return found

    def _buffers(self, trained: list[Update]) -> bytes:
        """The buffers of these updates, combined by their rules as in other methods."""
        tensors = self._run.settings.buffers
        if not (tensors and trained):
            return b""
        trained = sorted(trained, key=lambda update: -update.weight)
        values = [
            unpacked(tensors, self._pieces.buffers_in(self.updates[it.site][1][0]))
            for it in trained
        ]
        for update, arrays in zip(trained, values, strict=True):
            for name, array in arrays.items():
                may_be_infinite = self._rules[name] in ("max", "min", "keep")
                if (np.isnan(array) if may_be_infinite else ~np.isfinite(array)).any():
                    self.refused[update.site] = f"{NOT_FINITE} in buffer {name!r}"
                    return self._run.buffers

        def join(comm: Communicator) -> bytes:
            buffers = Buffers(values[comm.rank], self._rules, comm, start="keep")
            buffers.join(comm, float(trained[comm.rank].weight))
            return b"".join(array.tobytes() for array in buffers.values())

        return run_threads(min(len(trained), 256), join)[0]
