"""``Wait``: reports why a site is not training, and ends a hopeless wait after a signal."""

from __future__ import annotations

import time

from localsgd.comm.support.log import log
from localsgd.comm.support.units import size_in_words
from localsgd.sites.site import Site

# A wait is reported after this time, and whenever it has doubled.
_REPORT_S = 30.0
# After a signal, a job gives up its last steps if the store takes this long, and ``lost_after_s``.
_GIVE_UP_S = 20.0


class Wait:
    """One wait of the training thread, for data or for the end."""

    def __init__(self, site: Site) -> None:
        self._site, self._begin, self._report_s = site, time.monotonic(), _REPORT_S
        self._signaled_at = 0.0

    def report_if_due(self) -> None:
        """Logs what the site is waiting for."""
        if (waited_s := time.monotonic() - self._begin) <= self._report_s:
            return
        self._report_s *= 2
        client, pending = self._site.client, self._site.client.pending
        if self._site.number is not None and pending is None:
            log.info(f"this site has waited {waited_s:.0f} s for other sites of {client.store}")
            return
        action, since_s = pending or ("read", time.monotonic())
        log.info(
            f"this site has waited {waited_s:.0f} s to {action} {client.store}: it has sent "
            f"{size_in_words(client.sent)} and received {size_in_words(client.received)}, and the "
            f"last request began {time.monotonic() - since_s:.0f} s ago"
        )

    def is_futile(self) -> bool:
        """Whether a job that got a signal has nothing to hand in, or no way to do so."""
        site, pending = self._site, self._site.client.pending
        self._signaled_at = self._signaled_at or time.monotonic()
        if site.is_joining and site.number is None:
            return True
        limit_s = max(_GIVE_UP_S, site.job.lost_after_s)
        if pending is not None and time.monotonic() - pending[1] > limit_s:
            reason = f"{site.client.store} has not answered for {limit_s:.0f} s"
        elif site.is_falling_behind and time.monotonic() - self._signaled_at > limit_s:
            reason = "its link cannot keep up with the run"
        else:
            return False
        log.warning(f"this job ends without its last steps, since {reason}")
        return True
