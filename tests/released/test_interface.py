"""What earlier releases offered is there under the same names, with the same defaults."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from pathlib import Path

import griffe
import pytest

from released.interface import entries, not_in, options, stubs

pytestmark = pytest.mark.main

HERE = Path(__file__).parent

# Differences that break no program: as a failing test prints them, or a pattern, with the reason.
ALLOWED: dict[str, str] = {
    "*.LocalSGDStrategy.restore_checkpoint_after_setup: Public object was removed": (
        "It is inherited from Lightning's strategy, and only Lightning reads it."
    ),
    **dict.fromkeys(
        (
            f"*.{name}: Public object was removed"
            for name in (
                *(
                    "LocalSGDAccelerator.gather_for_metrics",
                    "LocalSGDAccelerator.*main_process_first",
                ),
                *(
                    "LocalSGDAccelerator.pad_across_processes",
                    "LocalSGDAccelerator.wait_for_everyone",
                ),
                *(
                    "LocalSGDStrategy.broadcast",
                    "LocalSGDStrategy.*_rank",
                    "LocalSGDStrategy.world_size",
                ),
            )
        ),
        "It is inherited from the framework's class, which sees all workers.",
    ),
}


def require_none(differences: Iterator[str]) -> None:
    found = [
        difference
        for difference in differences
        if not any(fnmatchcase(difference, allowed) for allowed in ALLOWED)
    ]
    assert not found, "\n".join(["a release had these otherwise:", *found])


def differences_of_names(module: str, before: str, now: str) -> Iterator[str]:
    """What programs written for one stub would notice of the other."""
    # Most entries are unchanged, and need not be parsed.
    before = not_in(before, now)
    names = entries(before)
    now = "".join(text for name, text in entries(now).items() if name in names)
    old, new = (griffe.visit(module, Path(module), stub) for stub in (before, now))
    for breakage in griffe.find_breaking_changes(old, new):
        line = re.sub(r"\x1b\[\d*m", "", breakage.explain()).partition(": ")[2]
        if ": ... -> " not in line:  # a default that the stub does not know
            yield f"{module}.{line}"


def differences_of_options(before: Mapping[str, str], now: Mapping[str, str]) -> Iterator[str]:
    for option, takes in before.items():
        found = now.get(option, "removed")
        if takes not in (found, f"{found}, required"):
            yield f"localsgd {option}: {takes} -> {found}"
    commands = {option.split()[0] for option in before}
    for option in now.keys() - before.keys():
        if now[option].endswith("required") and option.split()[0] in commands:
            yield f"localsgd {option}: not there -> {now[option]}"


def test_programs_find_names_parameters_and_defaults_of_earlier_releases() -> None:
    today = stubs()
    require_none(
        line
        for path in sorted(HERE.glob("*/interface/*.pyi"))
        for line in differences_of_names(path.stem, path.read_text(), today.get(path.stem, ""))
    )


def test_the_command_takes_the_options_of_earlier_releases() -> None:
    today = options()
    require_none(
        line
        for path in sorted(HERE.glob("*/interface/options.json"))
        for line in differences_of_options(json.loads(path.read_text()), today)
    )
