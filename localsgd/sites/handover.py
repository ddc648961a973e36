"""``Handover``: the state shared by a site's training thread and its background thread.

A site's parameters equal the run's model plus its unmerged local steps. To make an update, the
training thread copies all parameters between two steps; this copy is called a *cut*. An update
therefore contains each step completely or not at all.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any

import numpy as np

from localsgd.averagers.streaming.fragment import Fragment
from localsgd.comm.communicator import Array
from localsgd.comm.dtypes import work_dtype
from localsgd.sites.ledger import Ledger
from localsgd.sites.pieces import Block, Payload
from localsgd.sites.records import Merge, Update
from localsgd.sites.run import Run


class Handover:
    """Passes models and data to the training thread, and updates back.

    Attributes:
        model: the run's model.
        scratch: holds a cut until it is encoded. After a merge, it holds the previous model.
        lock: held while either thread uses the arrays or the news. Training does not wait for it.
        news: JSON values that the training thread reads and removes:

            - ``site``: the site's new number; discard all data.
            - ``load``: set the parameters to the model.
            - ``shift``: add ``model - scratch`` to the parameters.
            - ``state``: the numbers of merges, merged samples, own merged samples, and sites.
            - ``order``, ``workers``, ``peaks``: as in the run's settings and ledger.
            - ``period``: the period that the site has chosen.
            - ``moments``: let the optimizer continue from ``inherited``.
            - ``deals``: more samples to train.
            - ``cut``: make an update.
            - ``end``: stop; a string that is not empty is an error.
        cut: an update that is not encoded yet, and its buffers.
        update: the encoded one that is not merged yet, and its pieces.
        summary: of this site's second moments, which is saved once that update is merged.
        inherited: what ``Moments.load`` gave when the site joined.
    """

    def __init__(self, model: Fragment, scratch: Fragment) -> None:
        self.model, self.scratch = model, scratch
        self.lock, self.arrived = threading.RLock(), threading.Event()
        self.news: dict[str, Any] = {}
        self.cut: tuple[Update, bytes] | None = None
        self.update: tuple[Update, list[Payload]] | None = None
        self.buffers = b""
        self.summary: Array | None = None
        self.inherited: Array | None = None

    @property
    def anchors(self) -> list[Array]:
        """The memory of ``model``, for a ``Run``."""
        return [part.flat for part in self.model.parts]

    def tell(self, **news: Any) -> None:
        """Adds news; data is appended."""
        with self.lock:
            self.news.update(news, deals=[*self.news.get("deals", ()), *news.get("deals", ())])
        self.arrived.set()

    def tell_state(self, run: Run, ledger: Ledger, site: int, /, **news: Any) -> None:
        """Adds news that come with a new model."""
        member, sites = ledger.member(site), len(ledger.members)
        with self.lock:
            self.buffers = run.buffers
            own = 0 if member is None else member.samples
            state = [ledger.merges, ledger.merged, own, sites]
            news.update(order=run.settings.shuffle, workers=ledger.workers, peaks=ledger.peaks)
            self.tell(state=state, **news)

    def clear(self) -> None:
        """Discards news and updates, so that the training thread leaves the arrays alone."""
        with self.lock:
            self.news, self.cut, self.update, self.summary = {}, None, None, None
            self.scratch.finish_take()

    def encode(self, run: Run) -> None:
        """Turns a cut into an update. What the codec loses stays in the parameters."""
        if self.cut is None:
            return
        (update, buffers), self.cut = self.cut, None
        self.scratch.finish_take()

        def delta(block: Block) -> Array:
            anchor, own = (it.parts[block.arena].flat for it in (self.model, self.scratch))
            wide = work_dtype(own.dtype)
            found: Array = np.subtract(anchor[block.part], own[block.part], dtype=wide)
            return found

        with np.errstate(all="ignore"):
            pieces = [run.pieces.encoded(it, delta, buffers) for it in run.pieces if update.steps]
        self.update = update, [*pieces]

    def absorb(
        self, run: Run, ledger: Ledger, site: int, merge: Merge, payloads: Sequence[Payload]
    ) -> None:
        """Applies a merge that the ledger has to the model, and prepares the parameters' move."""
        with self.lock:
            self.encode(run)
            copies, own = "shift" not in self.news, list[Payload]()
            if self.update is not None and any(site == took[0] for took in merge.took):
                own, self.update = self.update[1] if self.update[0].weight else [], None

            def remember(piece: int, block: Block) -> None:
                before = self.scratch.parts[block.arena].flat[block.part]
                if copies:
                    before[...] = self.model.parts[block.arena].flat[block.part]
                if own:
                    # The parameters have this update already, and now get it as part of the mean.
                    before -= run.pieces.decoded(block, own[piece])

            run.step(merge, payloads, ledger.outer_steps, remember)
            self.news.update({"shift": True} if payloads else {})
            self.tell_state(run, ledger, site)
