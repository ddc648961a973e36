"""Where ranks run: reads lists of hosts in the formats of mpirun and srun, and host files."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path

from localsgd.checks import read_text
from localsgd.cli.messages import LaunchError
from localsgd.comm.topology import MOST_RANKS

MOST_HOSTS = 100_000
# mpirun gets the hosts as one argument, and Linux allows no longer one.
_LONGEST_LIST = 131_071
# Of a host with its ranges, and of a line of a host file.
_LONGEST = 10_000
# A name is not a number, and does not begin like an option or Open MPI's ^excluded and +n0.
_HOST = re.compile(r"(?!\d+(?::|$))\w[\w.@%+-]*(:[1-9]\d{0,17})?")
_RANGES = re.compile(r"\[(\d{1,18}(?:-\d{1,18})?(?:,\d{1,18}(?:-\d{1,18})?)*)\]")
# What follows the host in a line of Grid Engine: slots, queue, and processors.
_COLUMNS = re.compile(r"(\d+)(?: \S+@\S+(?: \S+)?)?")
# Open MPI's words for the number of slots, and for their limit, which is their default.
_SLOTS = re.compile(r"slots|count|cpu")
_LIMIT = re.compile(r"max[-_](?:slots|count|cpu)|(?:slots|count|cpu)[-_]max")


@dataclass(frozen=True)
class Placement:
    """The number of ranks, and their hosts.

    Attributes:
        ranks: the number of ranks.
        hosts: the hosts with their number of slots, as in ``("a:2", "b")``; 1 by default. Empty
            means only this host.
    """

    ranks: int
    hosts: tuple[str, ...] = ()

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the hosts, each once."""
        return tuple(dict.fromkeys(_name(host) for host in self.hosts))

    @property
    def room(self) -> int:
        """The total number of slots."""
        return sum(int(host.partition(":")[2] or 1) for host in self.hosts)

    def without(self, lost: Collection[str]) -> Placement:
        """The same ranks on the remaining hosts, or as many as there are slots for.

        If the user wanted more ranks than slots, the remaining hosts stay as full as before.
        """
        left = Placement(self.ranks, tuple(host for host in self.hosts if _name(host) not in lost))
        if left.hosts == self.hosts:
            return self
        most = left.room * max(self.ranks, self.room) // self.room
        return Placement(min(self.ranks, most), left.hosts)

    def counted(self, is_here: Callable[[str], bool]) -> Placement:
        """The same job with each host that has ranks once, and exactly their number as its slots.

        Every mpirun then gives a host consecutive ranks. Ranks beyond the slots are spread evenly.
        """
        if not self.hosts:
            return self
        here = [name for name in self.names if is_here(name)]
        counts = Counter[str]()
        left = self.ranks
        for host in self.hosts:
            count = min(left, Placement(0, (host,)).room)
            left -= count
            if count:
                counts[here[0] if _name(host) in here else _name(host)] += count
        counts.update(islice(cycle([*counts]), left))
        return Placement(self.ranks, tuple(f"{name}:{count}" for name, count in counts.items()))

    def __str__(self) -> str:
        where = f" on {','.join(self.hosts)}" if self.hosts else ""
        return f"{self.ranks} rank{'s' if self.ranks > 1 else ''}{where}"


def _name(host: str) -> str:
    return host.partition(":")[0]


def hosts_of(text: str | None, file: Path | None = None) -> tuple[str, ...]:
    """The hosts of ``--hosts`` or ``--hostfile``, such as ``("a:2", "b:2")``; empty without both.

    ``node[01-03]:4`` means three hosts.

    Raises:
        LaunchError: if both were given, the file cannot be read, a host has another form, or there
            are too many.
    """
    if text is not None and file is not None:
        raise LaunchError("--hosts and --hostfile must not be given together")
    found = list[str]()
    if text is not None:
        try:
            _add_listed(found, text)
        except ValueError as error:
            rule = "--hosts must look like a:2,b:2 (names, workers on each)"
            raise LaunchError(f"{rule}, got {error}") from None
    if file is not None:
        _add_file(found, file)
    if (room := Placement(0, tuple(found)).room) > MOST_RANKS:
        raise LaunchError(f"the hosts must have at most {MOST_RANKS:,} slots, got {room:,}")
    if (length := len(",".join(found).encode())) > _LONGEST_LIST:
        raise LaunchError(
            f"the list of hosts must have at most {_LONGEST_LIST:,} characters, got {length:,}"
        )
    return tuple(found)


def _add_file(found: list[str], file: Path) -> None:
    rule = "--hostfile must name hosts, as in 'node1 slots=4'"
    try:
        lines = read_text(file).splitlines()
    except (OSError, ValueError) as error:
        raise LaunchError(f"--hostfile {file} cannot be read: {error}") from None
    if len(lines) > MOST_RANKS:
        raise LaunchError(f"--hostfile must have at most {MOST_RANKS:,} lines, got {len(lines):,}")
    for number, whole in enumerate(lines, 1):
        line = whole.partition("#")[0].partition("//")[0].strip()
        try:
            if line:
                _add_listed(found, _as_list(line))
        except ValueError as error:
            shown = f"line {number} of {file}: {line[:80]!r}"
            raise LaunchError(f"{rule}, got {error} in {shown}") from None
    if not found:
        raise LaunchError(f"{rule}, got {file}")


def _as_list(line: str) -> str:
    """Converts a line of Open MPI, ``a slots=4``, or Grid Engine, ``a 4``, to MPICH's ``a:4``."""
    if len(line) > _LONGEST:
        raise ValueError(f"more than {_LONGEST:,} characters")
    host, *words = re.sub(r" ?([=:,]) ?", r"\1", " ".join(line.split())).split()
    if columns := _COLUMNS.fullmatch(" ".join(words)):
        return f"{host}:{columns[1]}"
    slots, limits = list[str](), list[str]()
    for word in words:
        key, _, count = word.partition("=")
        if not count.isdecimal() or not (_SLOTS.fullmatch(key) or _LIMIT.fullmatch(key)):
            raise ValueError(repr(word[:80]))
        (slots if _SLOTS.fullmatch(key) else limits).append(count)
    return ":".join([host, *(slots or limits)])


def _add_listed(found: list[str], text: str) -> None:
    """Adds the hosts of a list; raises ValueError with what is wrong in it."""
    # Commas within brackets do not separate hosts.
    for entry in re.findall(r"(?:^|,)((?:\[[^\[\]]*\]|[^,])*)", text):
        if len(entry) > _LONGEST:
            raise ValueError(f"a host of more than {_LONGEST:,} characters")
        host = re.sub(r" ?([\[\]:,-]) ?", r"\1", " ".join(entry.split()))
        parts = _RANGES.split(host)
        if not _HOST.fullmatch("x".join(parts[::2])):
            raise ValueError(repr(host[:80]))
        spans = [[_span(span) for span in part.split(",")] for part in parts[1::2]]
        count = math.prod(sum(len(numbers) for numbers, _ in each) for each in spans)
        if len(found) + count > MOST_HOSTS:
            raise ValueError(f"more than {MOST_HOSTS:,} hosts")
        names = [parts[0]]
        for each, after in zip(spans, parts[2::2], strict=True):
            ends = [f"{number:0{digits}}{after}" for numbers, digits in each for number in numbers]
            names = [name + end for name in names for end in ends]
        found += names


def _span(text: str) -> tuple[range, int]:
    """The numbers of ``01-03``, and how many digits they have at least."""
    first, _, last = text.partition("-")
    if int(last or first) < int(first):
        raise ValueError(f"the descending range [{text}]")
    return range(int(first), int(last or first) + 1), len(first)
