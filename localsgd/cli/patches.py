"""``localsgd info --patches``: what localsgd changes in other libraries, and whether it can."""

from __future__ import annotations

import os
import re
import sys
from collections import defaultdict
from collections.abc import Sequence
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from localsgd.comm.support.patches import FEATURES, Feature, with_version
from localsgd.comm.transports import set_defaults

_DECLARATION = re.compile(rb" (Feature|hosts\.Library)\(")
_MISSING = "MISSING: "
# as_rank.py and startup/sitecustomize.py set these hooks, in processes that may lack localsgd.
_LAUNCHER = Feature(
    "localsgd run: reporting how a rank ends",
    lost="the launcher cannot say which rank has failed",
    overrides={"sys": ["exit", "excepthook"], "threading": ["excepthook"]},
)


def load_features() -> list[str]:
    """Imports all modules that declare features; returns why some could not be imported."""
    # wrap's modules read the options of their command.
    os.environ.setdefault("LOCALSGD_WRAP", "{}")
    set_defaults()
    package = Path(__file__).parents[1]
    reasons = set()
    # In a checkout, comm is a link, which rglob does not follow.
    for path in sorted({*package.rglob("*.py"), *(package / "comm").rglob("*.py")}):
        if _DECLARATION.search(path.read_bytes()):
            try:
                import_module(".".join(path.relative_to(package.parent).with_suffix("").parts))
            except (ImportError, OSError, RuntimeError) as error:
                reasons.add(str(error).splitlines()[0])
    return sorted(reasons)


def show_patches() -> None:
    reasons = load_features()
    table = Table("feature", "names", "without them", "state", box=box.HORIZONTALS, show_lines=True)
    table.columns[1].overflow = "fold"
    states = []
    for name, feature in sorted(FEATURES.items()):
        state = state_of(feature)
        states.append(state)
        reaction = "Refused" if feature.is_required else "A warning"
        cells = name, _names_of(feature), f"{reaction}: {feature.lost}.", state
        table.add_row(*map(Text, cells))
    # Lines are not cut if they go to a file.
    console = Console(width=None if sys.stdout.isatty() else 200)
    console.print(table)
    for reason in reasons:
        console.print(Text(f"Some features are left out: {reason}"))
    console.print(Text(summary(states, are_all_loaded=not reasons)), soft_wrap=True)


def summary(states: Sequence[str], *, are_all_loaded: bool) -> str:
    """One line that says what the installed libraries lack, given each feature's ``state_of``."""
    problems = {state.removeprefix(_MISSING) for state in states if state.startswith(_MISSING)}
    if problems:
        return f"Missing: {'; '.join(sorted(problems))}."
    if not are_all_loaded:
        return "Nothing is missing in the table, but the features that are left out are unchecked."
    return "Nothing is missing in the installed libraries."


def state_of(feature: Feature) -> str:
    libraries = sorted({name.library for name in feature.names()})
    for library in libraries:
        if library not in sys.modules and find_spec(library) is None:
            return f"{library} is not installed"
    if not feature.check():
        return _MISSING + feature.problem
    return f"ok with {', '.join(dict.fromkeys(map(with_version, libraries)))}"


def _names_of(feature: Feature) -> str:
    """One line for what it patches in each owner, and one for what it needs there."""
    lines = defaultdict(list)
    for kind, owner, name in feature.names():
        verb = "patches" if kind == "patches" else "needs"
        lines[f"{verb} {owner.rpartition(':')[2]}"].append(name)
    return "\n".join(f"{start}: {', '.join(names)}" for start, names in lines.items())
