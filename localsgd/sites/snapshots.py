"""``Snapshots``: writes snapshots without keeping a site from its rounds."""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Callable, Iterator

from localsgd.sites.client import Object
from localsgd.sites.ledger import Ledger
from localsgd.sites.run import Run


class Snapshots:
    """The snapshot that a site is uploading.

    Attributes:
        pending: its remaining objects.
    """

    def __init__(self, run: Run, limit_s: float) -> None:
        """``limit_s`` is how long uploads may occupy the background thread at a time."""
        self._run, self._limit_s = run, limit_s
        self.pending = deque[Object]()

    def begin(self, ledger: Ledger, is_leaving: Callable[[], bool]) -> None:
        """Uploads the current model for a while, and copies the rest, which merges would change."""
        self.pending.clear()
        client, objects = self._run.client, self._run.snapshot(ledger, secrets.randbits(32))
        deadline = client.now() + self._limit_s

        def in_time() -> Iterator[Object]:
            for made in objects:
                is_late = client.now() > deadline and (not ledger.finished or is_leaving())
                if is_late or made[2]:
                    self.pending.append(made)
                    return
                yield made

        client.write_all(in_time())
        if not is_leaving():
            self.pending.extend(objects)
        # Piece 0 has the header, and shows that all others exist.
        if self.pending and self.pending[0][2]:
            self.proceed(ledger)

    def proceed(self, ledger: Ledger) -> None:
        """Uploads one more object; after the last, it deletes what is no longer needed."""
        self._run.client.write_all([self.pending.popleft()])
        if not (self.pending or self._run.settings.keep):
            self._run.delete_old(ledger)
