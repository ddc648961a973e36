"""``Replay``: stands in for one site of a recorded run, and compares its updates with the log."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from localsgd.sites.client import Damaged
from localsgd.sites.handover import Handover
from localsgd.sites.joining import check_length, check_settings
from localsgd.sites.moments import Moments
from localsgd.sites.records import Update, key_of, loaded
from localsgd.sites.run import Log, Run

# Set by ``localsgd replay``, as JSON: the store, the site, and a file for the number of updates.
REPLAY = "LOCALSGD_REPLAY_SITE"


def replayed(
    run: Run, handover: Handover, site: int, unit: int, note: Path, moments: Moments | None = None
) -> Iterator[int]:
    """Prepares each piece of news for the site, and yields the step after which it must take it.

    Raises:
        ValueError: if the program or one of its updates differs from the record.
    """
    whole = Log(run.client)
    check_settings(run.settings, whole.settings, run.client.store)
    total, run.settings, deals, updates = run.settings.total, whole.settings, [], 0
    assert total is not None
    for entry, dealt in whole:
        deals += [dealt[site]] if site in dealt else []
        updates += sum(took[0] == site for took in entry.merge.took) if entry.merge else 0
        if entry.by == site and entry.join is not None:
            check_length(total, whole, extend=False)
            if entry.join.unit != unit:
                raise ValueError(f"site {site} had {entry.join.unit} samples in a step, got {unit}")
            if moments is not None and entry.join.moments:
                handover.inherited = moments.load(entry.join.moments)
    log = run.load(0, whole.settings.tag)
    entries = iter(log)

    def advance() -> None:
        merge, ledger = next(entries)[0].merge, log.ledger
        if merge is not None:
            handover.absorb(run, ledger, site, merge, run.fetch(merge, ledger.merges))

    while log.ledger.next <= site:
        advance()
    handover.clear()
    handover.tell_state(run, log.ledger, site, site=site, load=True, deals=deals)
    handover.tell(moments=handover.inherited is not None)
    step = 0
    for number in range(updates):
        keys = [key_of("updates", site, number, piece) for piece in run.pieces]
        found = run.client.read(keys[0], run.pieces.size(0))
        if found is None:
            raise Damaged(f"{keys[0]} is missing")
        update = loaded(Update, found[0], keys[0])
        for at, merges in update.applied:
            while log.ledger.merges < merges:
                advance()
            yield at
        step += update.steps
        handover.tell(cut=True)
        yield step
        handover.encode(run)
        assert handover.update is not None
        for piece, own in enumerate(handover.update[1]):
            if own != run.client.require(keys[piece], run.pieces.size(piece))[1]:
                raise ValueError(
                    f"update {number} of site {site} differs from the record: the program, its "
                    "data or its random numbers are not the same"
                )
    note.write_text(str(updates))
