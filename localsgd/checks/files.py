"""Reads text files that people may have edited, or named by mistake.

A file that is far too large or too deeply nested is refused before it fills the memory.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TextIO

# Of a file that is read as a whole, and of a line of a log.
MOST_CHARACTERS = 16_000_000
MOST_LEVELS = 100


def read_text(path: Path) -> str:
    """Returns the text of a file, which may be a pipe.

    Raises:
        OSError: if it cannot be read.
        ValueError: if it is not UTF-8, or too long.
    """
    with _opened(path) as file:
        text = file.read(MOST_CHARACTERS + 1)
    if len(text) > MOST_CHARACTERS:
        raise ValueError(f"the file must have at most {MOST_CHARACTERS:,} characters, got more")
    return text


def read_json_lines(path: Path, *, unended: bool = True) -> Iterator[tuple[int, Any]]:
    """Yields the number and the value of each line of a log that is not empty.

    A job that was killed may leave an incomplete last line, which is skipped.

    Args:
        unended: whether a complete value counts if no newline follows it.

    Raises:
        OSError: if the file cannot be read.
        ValueError: if it is not UTF-8, and for a line that is too long or not JSON.
    """
    with _opened(path) as file:
        for number, line in enumerate(iter(lambda: file.readline(MOST_CHARACTERS + 1), ""), 1):
            if len(line) > MOST_CHARACTERS:
                raise ValueError(
                    f"{path}, line {number}, must have at most {MOST_CHARACTERS:,} characters, got "
                    "more"
                )
            is_ended = line.endswith("\n")
            if line.isspace() or not (is_ended or unended or number == 1):
                continue
            try:
                # Files that were joined have a byte order mark in the middle.
                value = parse_json(line.lstrip("\ufeff"))
            except ValueError as error:
                if not is_ended:
                    return
                raise ValueError(
                    f"{path}, line {number}, must be JSON, but {error}; got {line[:80]!r}"
                ) from None
            yield number, value


def parse_json(text: str) -> Any:
    """Like ``json.loads``, but raises ValueError for a value that is nested too deeply."""
    too_deep = f"it must have at most {MOST_LEVELS} levels of lists and objects"
    try:
        value = json.loads(text)
    except RecursionError:
        raise ValueError(too_deep) from None
    if text.count("[") + text.count("{") <= MOST_LEVELS:
        return value
    level = [value]
    for _ in range(MOST_LEVELS + 1):
        nested = [each for each in level if isinstance(each, list | dict)]
        if not nested:
            return value
        level = [x for each in nested for x in (each.values() if isinstance(each, dict) else each)]
    raise ValueError(too_deep)


@contextmanager
def _opened(path: Path) -> Iterator[TextIO]:
    try:
        with path.open(encoding="utf-8-sig") as file:
            yield file
    except UnicodeDecodeError as error:
        raise ValueError(f"{path} must be text in UTF-8: save it in that encoding") from error
