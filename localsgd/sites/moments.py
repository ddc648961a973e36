"""``Moments``: keeps a summary of Adam's second moments in the store, from which new jobs continue.

A new Adam has forgotten all large and rare gradients, and takes steps that are too long. Its first
moment covers only a few steps, and is not worth keeping.
"""

from __future__ import annotations

from contextlib import suppress

import numpy as np

from localsgd.comm.communicator import Array
from localsgd.sites.client import Damaged
from localsgd.sites.records import Origin, dumped, key_of, loaded
from localsgd.sites.run import Run

# A site writes them this many steps apart, and when it leaves.
MOMENT_STEPS = 128


class Moments:
    """The summaries of a run, as ``SecondMoments`` makes them. Each is named by merge and site."""

    def __init__(self, run: Run, count: int, batch_size: int) -> None:
        """``count`` is the length of a summary, and ``batch_size`` the samples in a rank's step."""
        self._run, self._count, self._batch_size = run, count, batch_size

    def save(self, summary: Array, merge: int, site: int) -> None:
        """Writes a summary, and deletes those of earlier merges."""
        run = self._run
        header = dumped(Origin(run.settings.tag, self._batch_size))
        payload = summary.astype("<f4").tobytes()
        run.client.write_all([(key_of("moments", merge, site, 0), payload, header)])
        if not run.settings.keep:
            run.client.delete([key for key, (at, _) in run.listed("moments") if at < merge])

    def newest(self) -> tuple[list[int], Array] | None:
        """The name of the last summary that fits this job, and what ``load`` gives for it."""
        tried = set[tuple[int, int]]()
        # Another site may replace a summary between the two requests.
        while names := {name for _, name in self._run.listed("moments")} - tried:
            tried.add(name := max(names))
            with suppress(Damaged):
                return [*name], self.load([*name])
        return None

    def load(self, name: list[int]) -> Array:
        """A factor for the moments, followed by the summary.

        Raises:
            Damaged: if it is missing, or belongs to another run or optimizer.
        """
        key = key_of("moments", name[0], name[-1], 0)
        header, payload = self._run.client.require(key, 4 * self._count)
        origin, summary = loaded(Origin, header, key), np.frombuffer(payload, "<f4")
        if origin.run != self._run.settings.tag or not np.all((summary >= 0) & (summary < np.inf)):
            raise Damaged(f"{key} does not fit the run")
        # Smaller batches have more noise. Larger ones may not have less, and too much is safe.
        factor = max(1.0, origin.batch_size / self._batch_size)
        return np.concatenate([[factor], summary], dtype=np.float32)
