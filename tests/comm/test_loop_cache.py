"""Compiled loops are read from disk, and a file that cannot be trusted only costs time."""

import os
import sys

import numpy as np
import pytest

from localsgd.comm.compiled import Compiler, compiled
from localsgd.comm.loop_cache import digest_of
from support.watchdog import run_program

pytestmark = pytest.mark.main

OFFSET = 1


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("LOCALSGD_CACHE", str(tmp_path / "loops"))
    return tmp_path / "loops"


def times(factor):
    inner = compiled(lambda value: factor * value, is_inner=True)
    return lambda value: inner(value) + OFFSET


def run(function, value=10):
    """The result of a newly made loop, and whether it came from disk."""
    loop = compiled(function)
    return loop(value), bool(loop.stats.cache_hits)


def test_a_loop_is_found_only_with_the_same_closures_globals_and_types(folder, monkeypatch):
    assert [run(times(2)), run(times(3)), run(times(2), 0.5)] == [
        *((21, False), (31, False), (2.0, False))
    ]
    compilations = Compiler.ended
    assert [run(times(2)), run(times(3))] == [(21, True), (31, True)]
    assert Compiler.begun > compilations, "a stopwatch must leave out the reading"
    monkeypatch.setitem(globals(), "OFFSET", 2)
    assert run(times(2)) == (22, False)
    assert folder.stat().st_mode & 0o777 == 0o700


def test_a_loop_of_another_processor_or_version_is_not_used(folder, monkeypatch):
    run(times(2))
    monkeypatch.setattr(np, "__version__", "9.9")
    assert run(times(2)) == (21, False)
    codegen = type(compiled(times(2)).targetctx.codegen())
    monkeypatch.setattr(codegen, "magic_tuple", lambda _: ("x86_64", "another", "+avx9"))
    assert run(times(2)) == (21, False)


def flip_a_bit(path):
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


@pytest.mark.parametrize(
    "damage", [flip_a_bit, lambda path: os.truncate(path, 100), lambda path: path.chmod(0o666)]
)
def test_a_file_that_is_damaged_or_open_to_others_is_replaced(folder, damage):
    run(times(2))
    (path,) = folder.iterdir()
    damage(path)
    assert [run(times(2)), run(times(2))] == [(21, False), (21, True)]


def test_a_folder_that_others_can_write_is_neither_read_nor_written(folder):
    run(times(2))
    folder.chmod(0o777)
    assert [run(times(2)), run(times(3))] == [(21, False), (31, False)]
    assert len([*folder.iterdir()]) == 1


@pytest.mark.parametrize("place", ["0", "/dev/null/loops"])
def test_loops_work_without_a_folder(tmp_path, monkeypatch, place):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LOCALSGD_CACHE", place)
    assert [run(times(2)), run(times(2))] == [(21, False)] * 2
    assert not [*tmp_path.iterdir()]


def test_a_loop_that_reads_a_module_of_the_program_is_not_kept(folder):
    module = sys.modules[__name__]
    assert run(lambda value: value + module.OFFSET) == (11, False)
    assert not folder.exists()


def test_the_options_of_the_compiler_count():
    assert digest_of(times(2), {"fastmath": False}) != digest_of(times(2), {"fastmath": True})


PROGRAM = """
import sys
from localsgd.comm.compiled import compiled

def times(factor):
    inner = compiled(lambda value: factor * value, is_inner=True)
    return compiled(lambda value: inner(value))

loops = [times(int(factor)) for factor in sys.argv[1:]]
print(*[f"{loop(10)} {len(loop.stats.cache_hits)}" for loop in loops])
"""


@pytest.mark.long
def test_closures_that_different_processes_have_compiled_work_together(folder):
    """numba has given both the same number."""
    runs = [run_program([sys.executable, "-c", PROGRAM, *it]).stdout for it in ("2", "3", "234")]
    assert runs == ["20 0\n", "30 0\n", "20 1 30 1 40 0\n"]
