"""How CI and ``make test-all`` treat parts that fail, or for which the time is too short."""

import sys
import uuid
from pathlib import Path

import pytest

from integration.on_hosts import hosts_up
from run_all import of_files, required_in_folders, run
from support.parts import CUT_OFF, FAILED, NOT_RUN, PASSED, Part, run_parts

WAITING = """
import pathlib, subprocess, time

def test_first():
    assert {passes}

def test_second():
    child = subprocess.Popen(["sleep", "1000"], start_new_session=True)
    pathlib.Path("{passes}.pid").write_text(str(child.pid))
    time.sleep(1000)
"""


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.long
def test_the_limit_ends_all_processes_of_optional_parts_and_hides_no_failure(tmp_path):
    def children():
        return [text for it in tmp_path.glob("*.pid") if (text := it.read_text())]

    for passes in (True, False):
        Path(f"test_{passes}.py").write_text(WAITING.format(passes=passes))
    parts = of_files(["test_False.py", "test_True.py"], f"{sys.executable} -m pytest", ())
    parts += [Part("late", "true"), Part("", "until [ -e cut ]; do sleep 0.1; done", required=True)]
    for _ in run_parts(parts, tmp_path, lambda: len(children()) == 2):
        Path("cut").touch()
    assert [it.outcome for it in parts] == [FAILED, CUT_OFF, NOT_RUN, PASSED]
    assert not any(Path("/proc", it).exists() for it in children())


def test_a_run_continues_after_failures_and_the_next_repeats_only_these(capsys):
    def plan(chosen):
        install = Part("install", "test -e mended", required=True)
        tests = [Part("a", "printf a >>ran"), Part("b", "printf b >>ran", [install])]
        return [install, *chosen([*tests, Part("c", "ls mended")])]

    assert not run(plan, Path("out"), "", resume=True)
    assert "FAILED: test -e mended\nFAILED: ls mended\n" in capsys.readouterr().out
    Path("mended").touch()
    assert run(plan, Path("out"), "", resume=True, limit_s=0) and Path("ran").read_text() == "a"
    assert run(plan, Path("out"), "", resume=True) and Path("ran").read_text() == "ab"
    assert run(plan, Path("out"), "", resume=True) and len(Path("ran").read_text()) == 4


def test_the_report_ends_with_the_error_of_a_failed_test(capsys):
    Path("test_a.py").write_text("def test_a():\n    raise KeyError(6 * 7)")
    parts = of_files(["test_a.py"], f"{sys.executable} -m pytest", ())
    assert not run(lambda chosen: chosen(parts), Path("out"), "", resume=False)
    end = capsys.readouterr().out.partition(f"FAILED: {parts[0].command}\n")[2]
    assert "E       KeyError: 42\n    FAILED test_a.py::test_a" in end


def test_the_required_files_of_a_large_folder_are_divided_among_parts():
    files = [f"wrap/{name}.py" for name in "abcdefa"]
    parts = required_in_folders([*files, "auto/a.py"], "pytest", ())
    assert {part.name: part.command for part in parts if part.required} == {
        "marked ci in auto": "pytest -v auto/a.py",
        "marked ci in wrap, 1 of 2": "pytest -v wrap/a.py wrap/c.py wrap/e.py",
        "marked ci in wrap, 2 of 2": "pytest -v wrap/b.py wrap/d.py wrap/f.py",
    }


@pytest.mark.long
def test_a_part_does_not_see_the_shared_memory_that_another_has_left(tmp_path):
    # It needs the same privileges.
    with hosts_up([1]):
        pass
    segment = Path("/dev/shm", uuid.uuid4().hex)
    leaves = Part("leaves", f"touch {segment}")
    looks = Part("looks", f"test ! -e {segment}", [leaves])
    outcomes = [part.outcome for part in run_parts([leaves, looks], tmp_path, lambda: False)]
    segment.unlink(missing_ok=True)
    assert outcomes == [PASSED, PASSED]
