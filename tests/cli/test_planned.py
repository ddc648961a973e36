"""The command ``localsgd plan``: its table, its line, its picture, and mistakes."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

import numpy as np
import pytest

import localsgd
from cli.jobs import invoke
from localsgd import Arena, optim
from localsgd.simulate import Level, Machine
from support.pages import ROOT, blocks, commands

JOB = ("plan", "--parameters", "124e6", "--step-time", "0.35")
NETWORK = ("--network", "host=50GB/s,1us; wan=100Mbit/s,50ms")


def said(*arguments: str) -> str:
    code, output = invoke(*JOB, *arguments)
    assert code == 0, output
    return output


def test_a_plan_has_a_row_for_every_method_and_recommends_one() -> None:
    """Synchronous steps send 2 · 496 MB · 3/4 / 8 = 93 MB a worker and step, 9.3 TB in all.

    A round takes 2 · 3.968 Gbit · 3/4 / 0.1 Gbit/s = 59.5 s on the wan: 69 days for 100,000.
    """
    text = said("--workers", "32", "--hosts", "4x8", *NETWORK)
    lines = text.splitlines()
    assert "124,000,000 float32 parameters, 32 workers on 4x8, 100,000 steps of 350 ms" in text
    synchronous = next(line for line in lines if "synchronous" in line)
    assert synchronous.split()[-6:] == ["69.4", "days", "86.8", "TB", "9.3", "TB"]
    for method in ("hierarchical", "local SGD", "overlapped", "DiLoCo", "streaming", "4 bits"):
        assert any(method in line for line in lines), method
    taken = [line for line in lines if line.strip().startswith(">")]
    assert len(taken) == 1 and "automatic" in taken[0] and "localsgd.AutoSGD(" in lines[-1]
    assert "streaming (period 100, 4 fragments, delay 5, 4 bits) is the first" in text
    # 2 + 3/4 models of 496 MB, and a quarter for each of 8 ranks; 8 ns for each parameter.
    assert "need 2.36 GB on each host" in text and "about 992 ms of one core" in text
    assert "reaches 0.9" in text and "Model wall-clock" in text and "2503.09799" in text


def test_the_page_shows_what_its_commands_print() -> None:
    page = ROOT / "docs/will-it-help.md"
    lines = [line for line in commands(page) if line.startswith("localsgd plan")]
    plans = [line for line in lines if "--network" in line]
    tables = [text for text in blocks(page, "text") if "utilization" in text]
    for line, table in zip(plans, tables, strict=True):
        code, output = invoke(*shlex.split(line)[1:])
        assert code == 0, output
        printed = [row.split() for row in output.splitlines()]
        for row in table.splitlines():
            assert row.split() == ["…"] or row.split() in printed


def test_the_line_to_paste_trains() -> None:
    text = said("--hosts", "4x8", *NETWORK)
    names = {
        "localsgd": localsgd,
        "optim": optim,
        "params": Arena({name: np.zeros(8, np.float32) for name in "abcd"}, localsgd.solo()),
    }
    exec(text.splitlines()[-1].strip(), names)
    names["training"].step()


def test_model_and_target_are_options() -> None:
    text = said("--hosts", "4x8", *NETWORK, "--model", "per-layer", "--target", "0.7")
    assert "Model per-layer" in text and "2501.18512" in text
    assert "DiLoCo (period 500) is the first" in text and text.endswith(
        ", waiting=0.3, synchronous=False)\n"
    )
    assert "no method" in said("--hosts", "4x8", "--network", "a=1MB/s,1s; b=1kB/s,1s")


def test_a_machine_that_was_measured_gives_the_network(tmp_path: Path) -> None:
    level = Level("between", 2, (1_000_000, 2_000_000), (0.08, 0.16))
    Machine((1, 1), (level,), 2_000_000, 0.16, 1).save(tmp_path / "machine.json")
    text = said("--machine", str(tmp_path / "machine.json"))
    assert "2 workers on 2x1" in text and "bytes, between" in text
    assert "8 workers on 8x1" in said("--machine", str(tmp_path / "machine.json"), "--hosts", "8x1")


@pytest.mark.parametrize("model", ["wall-clock", pytest.param("per-layer", marks=pytest.mark.long)])
def test_a_picture_is_drawn_with_autosgd(tmp_path: Path, model: str) -> None:
    path = tmp_path / "plan.svg"
    said("--hosts", "4x8", *NETWORK, "--model", model, "--picture", str(path))
    assert "AutoSGD (its choice at each bandwidth)" in path.read_text()


def test_a_picture_leaves_out_asynchronous_training(tmp_path: Path) -> None:
    """The table has it, if workers may fail; there is no model of its time for other bandwidths."""
    path = tmp_path / "plan.png"
    options = ("--failures", "2/day", "--recovery", "600", "--picture", str(path))
    assert "decoupled" in said("--hosts", "1x8", "--network", "host=50GB/s,1us", *options)
    assert path.read_bytes().startswith(b"\x89PNG")


def test_failures_and_stragglers_are_compared_by_goodput() -> None:
    """Two failures a day of each worker are one in 12 h."""
    options = ("--failures", "2/day", "--recovery", "600", "--stragglers", "0.02:3")
    text = said("--hosts", "1x16", "--network", "host=50GB/s,1us", *options)
    lines = text.splitlines()
    assert any("utilization" in line and "goodput" in line for line in lines)
    taken = next(line for line in lines if line.strip().startswith(">"))
    assert "decoupled" in taken and "DecoupledDiLoCo" in lines[-1]
    assert "Each worker fails once in 12 h and is back after 10 min and is 3 times slower" in text
    apart = said("--hosts", "4x8", *NETWORK, *options)
    assert "decoupled  " not in apart
    assert (
        "Asynchronous training is not compared: there is no model of it for several hosts." in apart
    )


def test_a_picture_without_matplotlib_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    assert invoke(*JOB, "--hosts", "4x8", *NETWORK, "--picture", "plan.png") == (
        1,
        "Error: --picture needs matplotlib: pip install matplotlib\n",
    )


def test_amounts_may_have_units_and_dtypes_short_names() -> None:
    where = ("--workers", "4", "--network", "1Gbit/s")
    plain = ("--parameters", "124e6", "--step-time", "0.35", "--dtype", "bfloat16")
    typed = ("--parameters", "124M", "--step-time", "350ms", "--dtype", "bf16")
    assert invoke("plan", *typed, *where) == invoke("plan", *plain, *where)
    assert invoke("plan", *plain, *where)[0] == 0
    failing = (*plain, *where, "--failures", "2/day", "--recovery")
    code, output = invoke("plan", *failing, "1.5h")
    assert code == 0 and invoke("plan", *failing, "5400") == (code, output)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--hosts", "4x8"), "--network or --machine must be given, got neither"),
        (NETWORK, "--hosts or --workers must be given, got neither"),
        (("--hosts", "4x8", "--workers", "31", *NETWORK), "must be the 32 of hosts 4x8, got 31"),
        (
            ("--workers", "4", "--network", "x=1GB,1s"),
            "the bandwidth of x must look like 100Mbit/s",
        ),
        (("--hosts", "4x8", "--network", "x=1GB/s,1s"), "must have two levels for hosts 4x8"),
        (("--hosts", "4x8", *NETWORK, "--dtype", "int8"), "dtype must be one of float16"),
        (("--hosts", "4x8", *NETWORK, "--target", "2"), "target must be at most 1, got 2"),
        (("--hosts", "4x8", *NETWORK, "--parameters", "1.5"), "a whole number, got 1.5"),
        (("--hosts", "4x8", *NETWORK, "--parameters", "inf"), "a whole number, got inf"),
        (("--machine", "/no/such.json"), "No such file or directory: '/no/such.json'"),
        (("--hosts", "1x1", *NETWORK, "--picture", "x.png"), "needs at least 2 workers, got 1"),
        (("--hosts", "4x8", *NETWORK, "--picture", "x.foo"), "Format 'foo' is not supported"),
    ],
)
def test_mistakes_are_one_line(arguments: tuple[str, ...], message: str) -> None:
    code, output = invoke(*JOB, *arguments)
    assert (code, output.count("\n")) == (1, 1)
    assert message in output
