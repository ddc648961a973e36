"""Compares the source files of the user's program between hosts, whatever has launched it."""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from contextlib import suppress
from functools import cache, partial
from hashlib import sha256
from pathlib import Path
from weakref import WeakSet

from localsgd.checks.agreement import after_agreement
from localsgd.comm import NON_MEMBER
from localsgd.comm.contract import Communicator
from localsgd.comm.errors import name_ranks
from localsgd.comm.log import log

_MOST_NAMED = 5
_INSTALLED = {"site-packages", "dist-packages"}
# The groups that have been compared.
_COMPARED: WeakSet[Communicator] = WeakSet()


def compare_program(comm: Communicator) -> None:
    """Warns once per group of modules of the program that differ between hosts. Collective.

    A file with the settings of one host may differ on purpose, so this is no error.
    """
    after_agreement(partial(_compare, comm))


def _compare(comm: Communicator) -> None:
    if comm is NON_MEMBER or comm in _COMPARED:
        return
    # Also on one host: a worker that joins starts there, and must not compare later by itself.
    _COMPARED.add(comm)
    if len(comm.topology.hosts) == 1 or comm.simulated:
        return
    own = own_modules() if comm.local_rank == 0 else {}
    ranks_with: dict[str, dict[str, list[int]]] = defaultdict(dict)
    for rank, modules in enumerate(comm.collect(own, label="the program's modules")):
        for name, digest in modules.items():
            ranks_with[name].setdefault(digest, []).extend(comm.topology.neighbours(rank))
    names = sorted(name for name, versions in ranks_with.items() if len(versions) > 1)
    if names and comm.rank == comm.part == 0:
        first, *others = (name_ranks(sorted(it)) for it in ranks_with[names[0]].values())
        more = f" and {len(names) - _MOST_NAMED} more" * (len(names) > _MOST_NAMED)
        log.warning(
            f"the hosts run different copies of {', '.join(names[:_MOST_NAMED])}{more}: that of "
            f"{first} differs from that of {others[0]}. Did you copy your last change?"
        )


def own_modules() -> dict[str, str]:
    """Digests of the imported files below the script's folder or the working folder, by name."""
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    roots = [os.path.dirname(os.path.abspath(script))] if script else []
    with suppress(OSError):
        roots.append(os.getcwd())
    library = os.path.dirname(os.__file__) + os.sep
    found = {}
    for name, module in list(sys.modules.items()):
        # Not ``getattr``, with which lazy modules would import others.
        file = _attributes(module).get("__file__")
        if not isinstance(file, str) or not file.endswith(".py") or file.startswith(library):
            continue
        path = os.path.abspath(file)
        above = [it for it in roots if path.startswith(os.path.join(it, ""))]
        root = max(above, key=len, default=None)
        if root is None or name.partition(".")[0] == "localsgd":
            continue
        # Hidden folders have caches and generated code.
        below = Path(path).relative_to(root)
        if _INSTALLED.isdisjoint(Path(path).parts) and not any(it[0] == "." for it in below.parts):
            with suppress(OSError):
                found[str(below)] = _digest(path)
    return found


def _attributes(module: object) -> dict[str, object]:
    try:
        found: dict[str, object] = object.__getattribute__(module, "__dict__")
    except AttributeError:
        return {}
    return found


@cache
def _digest(path: str) -> str:
    return sha256(Path(path).read_bytes().replace(b"\r\n", b"\n")).hexdigest()[:16]
