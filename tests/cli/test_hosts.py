"""Lists of hosts, as people write them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from cli.jobs import invoke
from localsgd.cli.hosts import hosts_of
from localsgd.cli.messages import LaunchError


@pytest.mark.parametrize(
    ("given", "hosts"),
    [
        ("a:2,b", "a:2,b"),
        ("a:2, b : 2", "a:2,b:2"),
        ("node[08-10]:4,c", "node08:4,node09:4,node10:4,c"),
        ("r[1-2]n[3,5].lan", "r1n3.lan,r1n5.lan,r2n3.lan,r2n5.lan"),
    ],
)
def test_spaces_do_not_matter_and_ranges_are_expanded(given: str, hosts: str) -> None:
    assert ",".join(hosts_of(given)) == hosts


def test_a_file_is_one_of_open_mpi_or_of_mpich(tmp_path: Path) -> None:
    """With comments, blank lines, and the line ends and the mark of Windows' editors."""
    file = tmp_path / "hosts.txt"
    file.write_bytes(
        b"\xef\xbb\xbf# rack 1\r\nnode1 slots=4 max_slots=8\r\n\r\nnode2:2 # new\r\nnode3\r\n"
        b"node4 slots = 3"
    )
    assert hosts_of(None, file) == ("node1:4", "node2:2", "node3", "node4:3")


def test_hosts_say_how_many_workers_there_are(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the user does not."""
    monkeypatch.setattr("localsgd.cli.launching.run_job", lambda plan: plan.placement.ranks)
    assert invoke("bench", "--hosts", "localhost:2,127.0.0.1:2")[0] == 4
    assert invoke("run", "--hosts", "localhost:2,127.0.0.1", "true")[0] == 3
    assert invoke("run", "--hosts", "localhost:2,127.0.0.1", "-n", 2, "true")[0] == 2


def test_a_file_without_hosts_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "hosts.txt"
    file.write_text("# none yet")
    for path, message in {file: "must name hosts, as in 'node1 slots=4'", tmp_path: "read"}.items():
        with pytest.raises(LaunchError, match=message):
            hosts_of(None, path)
    file.write_text("node1:four")
    with pytest.raises(LaunchError, match=r"--hostfile must name hosts, .* got 'node1:four'"):
        hosts_of(None, file)
    with pytest.raises(LaunchError, match="must not be given together"):
        hosts_of("a", file)


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("a 4\nb\t2", "a:4,b:2"),
        ("a 4 all.q@a UNDEFINED", "a:4"),
        ("a cpu=4\nb count=2", "a:4,b:2"),
        ("a max_slots=4\nb max-slots=8 slots=2", "a:4,b:2"),
        ("a : 4 // the new one", "a:4"),
        ("a\na\nme@b.lan, 10.0.0.2", "a,a,me@b.lan,10.0.0.2"),
        ("n[1-2, 5] slots=2", "n1:2,n2:2,n5:2"),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_line_is_read_as_its_tool_means_it(tmp_path, text, hosts, encoding):
    (tmp_path / "hosts").write_text(text, encoding)
    assert ",".join(hosts_of(None, tmp_path / "hosts")) == hosts


@pytest.mark.parametrize(
    "line",
    [
        *("a slot=4", "a b", "a:2 b:2", "a:2 slots=4", "a slots=2 slots=4", "a 4 8", "a,4", "a;b"),
        *("n[3-1]", "n[1-3", "^a", "-a", "[workers]", "a port=2222", "rank 0=a slot=1", "a:0"),
    ],
)
def test_any_other_line_is_refused_with_its_number(tmp_path, line):
    (tmp_path / "hosts").write_text(f"first\n\n{line}\n")
    with pytest.raises(LaunchError, match=f"line 3 of .*hosts: {re.escape(repr(line))}"):
        hosts_of(None, tmp_path / "hosts")


@pytest.mark.parametrize("text", ["a b", "a 4", "n[3-1],b", ",a", "a,,b"])
def test_a_list_is_not_glued_together_or_shortened(text):
    with pytest.raises(LaunchError, match="--hosts must look like"):
        hosts_of(text)
