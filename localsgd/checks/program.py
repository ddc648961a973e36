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
from localsgd.comm.communicator import Communicator
from localsgd.comm.errors import name_ranks
from localsgd.comm.support.log import log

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
    found = {}
    for name, module in list(sys.modules.items()):
        # Not ``getattr``, with which lazy modules would import others.
        file = _attributes(module).get("__file__")
        if not isinstance(file, str) or name.partition(".")[0] == "localsgd":
            continue
        # Relative names depend on the working folder, so they must not be cached.
        path = file if file.startswith(os.sep) else os.path.abspath(file)
        if own := _own_name(path, *roots):
            with suppress(OSError):
                found[own] = _digest(path)
    return found


@cache
def _own_name(file: str, *roots: str) -> str:
    """The path of a source file below the nearest root; empty if it is no part of the program."""
    path, library = os.path.abspath(file), os.path.dirname(os.__file__) + os.sep
    if not path.endswith(".py") or path.startswith(library) or _INSTALLED & {*path.split(os.sep)}:
        return ""
    above = [it for it in roots if path.startswith(os.path.join(it, ""))]
    if not above:
        return ""
    below = Path(path).relative_to(max(above, key=len))
    # Hidden folders have caches and generated code.
    return "" if any(it[0] == "." for it in below.parts) else str(below)


def _attributes(module: object) -> dict[str, object]:
    try:
        found: dict[str, object] = object.__getattribute__(module, "__dict__")
    except AttributeError:
        return {}
    return found


@cache
def _digest(path: str) -> str:
    return sha256(Path(path).read_bytes().replace(b"\r\n", b"\n")).hexdigest()[:16]
