"""Files as editors and Windows save them, and those that are far too large or deep."""

from __future__ import annotations

import pytest

from localsgd.checks import parse_json, read_json_lines
from localsgd.checks.files import read_text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_empty_lines_marks_and_line_ends_do_not_matter(tmp_path, encoding):
    path = tmp_path / "log"
    path.write_bytes('\r\n{"a": "ä"}\r\n  \n\ufeff{"a": 2}\n{"a": 3}'.encode(encoding))
    assert list(read_json_lines(path)) == [(2, {"a": "ä"}), (4, {"a": 2}), (5, {"a": 3})]
    assert len(list(read_json_lines(path, unended=False))) == 2


def test_another_encoding_is_refused_with_the_remedy(tmp_path):
    path = tmp_path / "log"
    path.write_text('{"a": 1}\n', "utf-16")
    for read in (read_text, lambda path: list(read_json_lines(path))):
        with pytest.raises(ValueError, match="log must be text in UTF-8: save it"):
            read(path)


def test_only_the_last_line_may_be_incomplete(tmp_path):
    path = tmp_path / "log"
    path.write_text('{"a": 1}\n{"a"')
    assert list(read_json_lines(path)) == [(1, {"a": 1})]
    path.write_text('{"a": 1}\n{"a"\n')
    with pytest.raises(ValueError, match="log, line 2, must be JSON"):
        list(read_json_lines(path))


def test_a_value_may_have_100_levels():
    assert parse_json("[[]," + "[" * 99 + "]" * 100)[0] == []
    for levels in (101, 200_000):
        with pytest.raises(ValueError, match="at most 100 levels"):
            parse_json("[" * levels + "]" * levels)
