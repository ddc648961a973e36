"""Starts a run, or checks that a job fits the run in its store."""

from __future__ import annotations

from dataclasses import replace
from itertools import zip_longest

from localsgd.sites.lot import COMPUTED, stored_order
from localsgd.sites.records import Settings, dumped, log_key
from localsgd.sites.run import Log, Run

# These may differ from the run's. The length is compared later, since the log may have changed it.
_UNCHECKED = ("format", "tag", "epochs", "total")


def create_or_check(run: Run) -> None:
    """Creates the run unless the store has one; ``run`` then has the settings of that."""
    client = run.client

    def exists() -> bool:
        return client.get(log_key(0), len) is not None

    if not exists():
        client.probe(race=True)
    # Jobs of an array start together, and another one may be faster.
    for made in run.snapshot(None, run.settings.tag):
        if exists():
            break
        client.write_all([made])
    else:
        client.create(log_key(0), dumped(run.settings))
    of_run = Log(client).settings
    check_settings(run.settings, of_run, client.store)
    run.settings = of_run


def check_settings(own: Settings, of_run: Settings, store: object) -> None:
    """Raises ValueError, naming the first difference, unless a job fits the run."""

    def described(settings: Settings) -> list[str]:
        tensors = [it for group in (*settings.arenas, settings.buffers) for it in group]
        return [f"{it.names[0]!r} {it.dtype}{it.shape}" for it in tensors]

    pairs = zip_longest(described(own), described(of_run), fillvalue="no more tensors")
    found = [f"name must be {of_run.name!r}, got {own.name!r}"] * (own.name != of_run.name)
    found += [f"the model must have {theirs}, got {it}" for it, theirs in pairs if it != theirs]
    special = {
        "period": f"period must be {of_run.period or 'auto'!r}, got {own.period or 'auto'!r}",
        "frozen": "frozen parameters must have the same values, got others",
        "shuffle": "shuffle must give the same order (with the same numpy), got another",
        "arenas": "tied weights and memory formats must be the same, got others",
    }
    if not own.period:
        special["outer"] = f"the kind of optimizer must be {of_run.outer[5:-1]}, got another"
    if own.shuffle == COMPUTED and of_run.shuffle == stored_order():
        # The run was started by a version that stored the order of any number of samples.
        own = replace(own, shuffle=of_run.shuffle)
    for name, value in vars(own).items():
        if name not in _UNCHECKED and value != (theirs := getattr(of_run, name)):
            found.append(special.get(name) or f"{name} must be {theirs}, got {value}")
    if found:
        raise ValueError(f"to join the run in {store}, {found[0]}; a new run needs another store")


def check_length(total: int, log: Log, *, extend: bool) -> None:
    """Raises ValueError unless the run has this many samples, or the job may lengthen it."""
    ledger, samples = log.ledger, log.settings.samples
    if total == ledger.total:
        return
    if total < ledger.total:
        remedy = "a new run needs another store"
    elif log.settings.format < 2:
        remedy = "an older version has started it, so continue from its export in another store"
    elif not (extend and ledger.finished):
        remedy = "to train longer, pass extend=True to batches() once the run is finished"
    else:
        return
    raise ValueError(
        f"to join the run in {log.client.store}, epochs must be {ledger.total / samples:g}, got "
        f"{total / samples:g} ({ledger.total:,} samples in all, got {total:,}); {remedy}"
    )
