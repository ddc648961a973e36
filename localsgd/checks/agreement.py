"""Checks that input is valid and equal on all ranks.

Every rank checks its own input and then takes part in the same collective. If one rank's input is
invalid, that rank raises its own error, and the others raise at once an error that names the rank.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from itertools import chain, zip_longest

import numpy as np

from localsgd.comm import NON_MEMBER
from localsgd.comm.communicator import Array, Communicator, as_bytes
from localsgd.comm.errors import MismatchError, RankFailure, name_ranks

_PIECE_BYTES = 1 << 20


class _Claims:
    """What one rank has found valid within ``agreed_at_once``: names, lines, and ``by_part``."""

    def __init__(self, comm: Communicator) -> None:
        self.comm, self.what = comm, "arguments"
        self.made: list[tuple[str, Sequence[str], bool]] = []
        self.afterwards: list[Callable[[], None]] = []


_CLAIMS: ContextVar[_Claims | None] = ContextVar("_CLAIMS", default=None)


@contextmanager
def agreed_at_once(comm: Communicator) -> Iterator[None]:
    """Compares everything that is ``agreed`` within this block in one exchange, at its end.

    So it takes one latency. Collective; nothing else within the block may be.

    Raises:
        Exception: as ``agreed``, or what was raised within the block.
    """
    if comm is NON_MEMBER or _CLAIMS.get() is not None:
        yield
        return
    claims = _Claims(comm)
    token = _CLAIMS.set(claims)
    try:
        yield
    except Exception as error:
        tell_invalid(comm, claims.what, error)
        raise
    finally:
        _CLAIMS.reset(token)
    _compare(comm, claims.made, ())
    for work in claims.afterwards:
        work()


def after_agreement(work: Callable[[], None]) -> None:
    """Runs a collective now, or within ``agreed_at_once`` when all ranks have agreed."""
    if (claims := _CLAIMS.get()) is None:
        work()
    else:
        claims.afterwards.append(work)


def agreed[T](
    comm: Communicator,
    what: str,
    prepare: Callable[[], T],
    lines: Callable[[T], Sequence[str]],
    *,
    by_part: bool = True,
) -> T:
    """Returns what ``prepare`` returns, after checking that it is valid and equal on every rank.

    Collective. Ranks exchange a digest, and the lines themselves only if digests differ.

    Args:
        comm: the ranks that must agree.
        what: the name of the input in messages, such as ``parameters``.
        prepare: checks this rank's input; raises if it is invalid.
        lines: describes the result of ``prepare``, one line per item. The order of the lines must
            be equal, too.
        by_part: if a worker consists of several ranks, each with a part of the model, whether the
            lines may differ between parts.

    Raises:
        Exception: what ``prepare`` raised on this rank.
        MismatchError: on every rank, naming the first line that differs and the ranks, or the ranks
            whose input was invalid.
    """
    claims = _CLAIMS.get()
    if claims is None or claims.comm is not comm:
        return agreed_beside(comm, what, prepare, lines, lambda _: (), by_part=by_part)[0]
    claims.what = what
    value = prepare()
    claims.made.append((what, list(lines(value)), by_part))
    return value


def agreed_beside[T](
    comm: Communicator,
    what: str,
    prepare: Callable[[], T],
    lines: Callable[[T], Sequence[str]],
    beside: Callable[[T], Sequence[str]],
    *,
    by_part: bool = True,
    label: str = "",
) -> tuple[T, bool]:
    """As ``agreed``; also returns whether the lines of ``beside`` are equal on every rank.

    Args:
        label: says what is compared, in the error if another rank does something else.
    """
    try:
        value = prepare()
        described, aside = list(lines(value)), list(beside(value))
    except Exception as error:
        tell_invalid(comm, what, error, label)
        raise
    return value, _compare(comm, [(what, described, by_part)], aside, label)


def tell_invalid(comm: Communicator, what: str, error: Exception, label: str = "") -> None:
    """Takes this rank's part in ``agreed`` if its input is invalid; the caller raises the error."""
    # This error may be the reason why the rank has left the group, so it must be the one raised.
    with suppress(RankFailure):
        comm.collect_ranks(
            {"invalid": f"{type(error).__name__}: {error}", "what": what}, label=label
        )


def _compare(
    comm: Communicator,
    claims: Sequence[tuple[str, Sequence[str], bool]],
    aside: Sequence[str],
    label: str = "",
) -> bool:
    """Raises MismatchError unless all ranks claim the same; returns whether ``aside`` is equal."""
    mine = [[_digest([what, *described]), by_part] for what, described, by_part in claims]
    own_report = {"claims": mine, "beside": _digest(aside)}
    reports = comm.collect_ranks(own_report, label=label)
    if reports.count(own_report) == len(reports):
        return True
    invalid = [rank for rank, report in enumerate(reports) if "invalid" in report]
    if invalid:
        report = reports[invalid[0]]
        raise MismatchError(
            f"{report['what']} must be valid on every rank, got on {name_ranks(invalid)}: "
            f"{report['invalid']}"
        )
    claimed = zip_longest(*[report["claims"] for report in reports], fillvalue=["", False])
    for index, found in enumerate(claimed):
        if not _are_equal(comm, [digest for digest, _ in found], by_part=found[0][1]):
            own = claims[index] if index < len(claims) else ("nothing more", [])
            said = comm.collect_ranks(own[:2])
            names = [[what] for what, _ in said]
            if names == names[:1] * len(names):
                alike = _ranks_alike(comm, found[0][1])
                difference = first_difference([described for _, described in said], alike)
            else:
                difference = first_difference(names)
            raise MismatchError(f"{said[0][0]} must be equal on every rank, got {difference}")
    return _are_equal(comm, [report["beside"] for report in reports], by_part=True)


def agreed_among[T](
    comm: Communicator,
    what: str,
    prepare: Callable[[], T],
    lines: Callable[[T], Sequence[str]],
    *,
    by_part: bool = False,
) -> T:
    """As ``agreed``, but a worker outside the group only prepares."""
    return prepare() if comm is NON_MEMBER else agreed(comm, what, prepare, lines, by_part=by_part)


def _ranks_alike(comm: Communicator, by_part: bool) -> list[Sequence[int]]:
    """The groups of ranks that must agree: one of all, or one for each part of the model."""
    workers = [comm.ranks_of(worker) for worker in range(comm.size)]
    return [*zip(*workers, strict=True)] if by_part else [sorted(chain(*workers))]


def _are_equal(comm: Communicator, values: Sequence[object], *, by_part: bool) -> bool:
    if all(value == values[0] for value in values):
        return True
    alike = _ranks_alike(comm, by_part)
    return all(values[rank] == values[ranks[0]] for ranks in alike for rank in ranks)


def first_difference(
    lists: Sequence[Sequence[str]], alike: Sequence[Sequence[int]] | None = None
) -> str:
    """The first line in which the ranks' lists differ, with the ranks that have each version.

    >>> first_difference([["a", "b"], ["a", "c"], ["a", "b"]])
    'b on ranks 0, 2; c on rank 1'

    Args:
        alike: groups of ranks that are compared separately; None compares all.
    """
    for group in [range(len(lists))] if alike is None else alike:
        for lines in zip_longest(*(lists[rank] for rank in group), fillvalue="nothing more"):
            ranks_with: dict[str, list[int]] = {}
            for rank, line in zip(group, lines, strict=True):
                ranks_with.setdefault(line, []).append(rank)
            if len(ranks_with) > 1:
                return "; ".join(
                    f"{line} on {name_ranks(ranks)}" for line, ranks in ranks_with.items()
                )
    raise ValueError("lists must differ, got equal ones")


def difference(mine: Sequence[str], theirs: Sequence[str]) -> str:
    """The first line in which two descriptions differ, as text."""
    for here, there in zip_longest(mine, theirs, fillvalue="nothing more"):
        if here != there:
            return f"{there}, not {here}"
    return "no difference"


def lines_of_values(kind: str, values: Mapping[str, Array]) -> list[str]:
    """A line for every array, with a digest of its values."""
    return [
        f"{kind} {name!r} with digest {digest_of(array)[:16]}" for name, array in values.items()
    ]


def digest_of(array: Array) -> str:
    """A digest of an array's values, in row-major order, to notice accidental differences.

    It hashes the checksums of pieces, which is several times as fast as hashing a model.
    """
    content = as_bytes(np.ascontiguousarray(array).reshape(-1)).data
    starts = range(0, len(content), _PIECE_BYTES)
    checksums = [zlib.crc32(content[start : start + _PIECE_BYTES]) for start in starts]
    return hashlib.sha256(repr(checksums).encode()).hexdigest()


def difference_of(comm: Communicator, lines: Sequence[str]) -> str | None:
    """The first line in which the ranks differ, as text; None if they are equal. Collective."""
    if _are_equal(comm, comm.collect_ranks(_digest(lines)), by_part=True):
        return None
    return first_difference(comm.collect_ranks(list(lines)), _ranks_alike(comm, by_part=True))


def make_equal(comm: Communicator, values: Array) -> None:
    """Gives all workers the values of the first. Collective.

    Hosts often have equal values already, from a seed or a file, which then need not be sent.
    """
    if comm is not NON_MEMBER and len(comm.topology.hosts) > 1:
        digests = comm.collect_ranks(digest_of(values)[:32], label="initial values")
        if _are_equal(comm, digests, by_part=True):
            return
    comm.broadcast(values, 0)


def _digest(lines: Sequence[str]) -> str:
    text = "".join([f"{len(line)}:{line}" for line in lines])
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()
