"""The format of a run: the keys of its objects, and the JSON records in them.

    log/0000000000              Settings
    log/N                       Entry
    updates/SITE-NUMBER-PIECE   a site's compressed pseudo-gradient; Update is the header of piece 0
    merges/MERGE-TAG-PIECE      the compressed mean of a round's updates
    snapshots/MERGE-TAG-PIECE   anchor and outer state; the Ledger is the header of piece 0
    moments/MERGE-SITE-0        a summary of a site's second moments, with Origin as its header

Piece 0 is written last, and ends with the model's buffers. Keys consist only of numbers, so no text
from a store becomes a path.

Format 2 adds entries that report a link or lengthen the run, and runs without a fixed period.
Format 3 adds takeovers. An older run gets no newer entries, so that jobs of older versions can
still take part; these ignore moments.
"""

from __future__ import annotations

import json
import math
from dataclasses import dataclass, field, fields, is_dataclass
from functools import cache
from types import UnionType
from typing import Any, TypeAliasType, get_args, get_origin, get_type_hints

from localsgd.checks import parse_json
from localsgd.sites.client import Damaged

FORMAT = 3
# The metadata of a field that older versions did not write.
OPTIONAL = {"optional": True}


@dataclass
class Tensor:
    """A parameter or buffer. It is exported under each of ``names``, with its axes in ``order``."""

    names: list[str]
    dtype: str
    shape: list[int]
    order: list[int] = field(default_factory=list)


@dataclass
class Settings:
    """What all sites of a run must agree on, and the ``tag`` of its first snapshot.

    Attributes:
        period, outer: 0 and ``auto(KIND)``, with the kind of inner optimizer, if the run chooses.
        shuffle: a checksum of a permutation, which may depend on numpy's version;
            ``lot.COMPUTED`` for an order that is computed; None: no shuffle.
        arenas: the trained parameters.
        frozen: a checksum of the values that are not trained.
        block, piece: the values that are encoded at a time, and the blocks in an object.
        total: the samples with which the run began; None: ``samples * epochs``.
    """

    format: int
    period: int
    compress: str
    outer: str
    samples: int
    epochs: int
    seed: int
    shuffle: int | None
    keep: bool
    arenas: list[list[Tensor]]
    buffers: list[Tensor]
    frozen: int
    block: int
    piece: int
    tag: int
    total: int | None = field(default=None, metadata=OPTIONAL)
    name: str | None = field(default=None, metadata=OPTIONAL)


@dataclass
class Job:
    """A job that joins.

    Attributes:
        unit: the number of samples in a step of all its ranks.
        moments: merge and site of those from which its optimizer continues.
    """

    host: str
    ranks: int
    unit: int
    lost_after_s: float
    moments: list[int] | None = field(default=None, metadata=OPTIONAL)


@dataclass
class Origin:
    """The ``tag`` of the run that moments belong to, and the samples in each of their gradients."""

    run: int
    batch_size: int


@dataclass(frozen=True)
class Link:
    """The seconds that a site needs to upload an update, and to download one."""

    up_s: float = 0.0
    down_s: float = 0.0

    @property
    def both_s(self) -> float:
        return self.up_s + self.down_s


@dataclass
class Update:
    """What a site has trained since its last update.

    Attributes:
        wants: how many samples it wants to have after the merge.
        last: whether it leaves.
        applied: for replays, pairs of a step and the number of merges that the site then had.
        run: the ``tag`` of the run's settings; None from versions that did not write it.
        peaks: the highest learning rate of each group so far, if the run chooses its numbers.
    """

    site: int
    steps: int = 0
    samples: int = 0
    weight: int = 0
    wants: int = 0
    last: bool = False
    loss: float | None = None
    applied: list[list[int]] = field(default_factory=list)
    run: int | None = field(default=None, metadata=OPTIONAL)
    peaks: list[float] | None = field(default=None, metadata=OPTIONAL)


@dataclass
class Merge:
    """The end of a round.

    Attributes:
        took: for each merged update its site, samples and ``wants``; in short, since all read it.
        left: the sites whose last update this was.
        refused: the reason for each site whose update must not reach the model.
        outer: whether it takes an outer step, or only adds the mean.
        model: a checksum of the model before it.
        tag: that of its objects; None if no site has trained.
        norm: that of the update with the most steps, or a higher limit after a refusal.
        round_s, work_s: seconds since the last merge, and of making this one.
        momentum: that of the outer step, if the run chooses it.
        peaks: those of the update with the most steps.
    """

    took: list[list[int]]
    left: list[int]
    refused: dict[str, str]
    outer: bool
    model: int
    tag: int | None
    norm: float
    loss: float | None
    round_s: float
    work_s: float
    momentum: float | None = field(default=None, metadata=OPTIONAL)
    peaks: list[float] | None = field(default=None, metadata=OPTIONAL)


@dataclass
class Entry:
    """An entry of the log: a join, claim, merge, report, takeover, new length, or round's call.

    Attributes:
        by: the site, whose number is that of the entry with which it joined; 0 before that.
        previous: the checksum of the entry before.
        tag: a random number, by which a site recognizes its own entry.
        claim: how many more samples it wants.
        link: a report of its link, which also shows that it is alive.
        total: the new number of samples of a run that was finished.
        takeover: a site that leaves the run, and whose whole lot ``by`` gets.
    """

    by: int
    previous: int
    tag: int
    claim: int = 0
    join: Job | None = None
    merge: Merge | None = None
    link: Link | None = field(default=None, metadata=OPTIONAL)
    total: int | None = field(default=None, metadata=OPTIONAL)
    takeover: int | None = field(default=None, metadata=OPTIONAL)

    @property
    def is_call(self) -> bool:
        """Whether it asks all sites for their updates."""
        return not any((self.claim, self.join, self.merge, self.link, self.total, self.takeover))


def log_key(number: int) -> str:
    """The key of an entry."""
    return f"log/{number:010d}"


def key_of(folder: str, first: int, second: int, piece: int) -> str:
    """The key of a piece of an update, a merge or a snapshot."""
    return f"{folder}/{first:010d}-{second}-{piece}"


def dumped(record: object) -> bytes:
    """A record as JSON."""
    return json.dumps(record, default=_values, separators=(",", ":"), allow_nan=False).encode()


def _values(record: Any) -> dict[str, Any]:
    pairs = ((it, getattr(record, it.name)) for it in fields(record))
    return {it.name: value for it, value in pairs if value is not None or not it.metadata}


def loaded[T](kind: type[T], data: bytes, key: str) -> T:
    """The record in an object; raises ``Damaged`` unless every value has its declared type."""
    try:
        value = parse_json(data.decode())
        if kind is not Settings or value["format"] in range(1, FORMAT + 1):
            made: T = _checked(kind, value)
            return made
    except (ValueError, TypeError, KeyError, AttributeError):
        raise Damaged(f"{key} is truncated or damaged") from None
    raise ValueError(
        f"a run must have format {FORMAT} or older, got {value['format']!r}: update localsgd"
    )


_hints = cache(get_type_hints)


def _checked(kind: Any, value: Any) -> Any:
    if isinstance(kind, TypeAliasType):
        return _checked(kind.__value__, value)
    origin, inner = get_origin(kind), get_args(kind)
    if origin is UnionType:
        return None if value is None else _checked(inner[0], value)
    if is_dataclass(kind) and isinstance(kind, type):
        names = [it.name for it in fields(kind) if it.name in value or not it.metadata]
        return kind(**{name: _checked(_hints(kind)[name], value[name]) for name in names})
    if origin is list and isinstance(value, list):
        return [_checked(inner[0], each) for each in value]
    if origin is dict:
        return {_checked(str, name): _checked(inner[1], each) for name, each in value.items()}
    if type(value) is not kind or (kind is int and not 0 <= value < 2**63):
        raise TypeError
    if (kind is float and not math.isfinite(value)) or (kind is str and not value.isprintable()):
        raise ValueError
    return value
