"""Warns if simulated workers ask mpi4py for their rank, which is 0 on all of them."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib.machinery import ModuleSpec
from typing import Any

from localsgd.comm.support.log import log
from localsgd.comm.support.patches import Feature, patched
from localsgd.comm.transports import current_group

_MODULE = "mpi4py.MPI"
_RANKS = Feature(
    "localsgd simulate: warning of the ranks of mpi4py",
    lost="all simulated workers may train on the data of rank 0 without a warning",
    overrides={_MODULE: ["COMM_WORLD"]},
)


@contextmanager
def warning_of_mpi_ranks() -> Iterator[None]:
    """A block in which ``COMM_WORLD.rank`` warns on workers that are threads. It starts no MPI."""
    with ExitStack() as stack:
        if _MODULE in sys.modules:
            _guard(sys.modules[_MODULE], stack)
        else:
            hook = _AfterImport(stack)
            sys.meta_path.insert(0, hook)
            stack.callback(sys.meta_path.remove, hook)
        yield


class _AfterImport:
    """An import hook that finds nothing itself."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: object = None
    ) -> ModuleSpec | None:
        if name != _MODULE:
            return None
        specs = (finder.find_spec(name, path) for finder in sys.meta_path if finder is not self)
        spec = next(filter(None, specs), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_guard(module: Any) -> None:
                execute(module)
                _guard(module, self._stack)

            self._stack.enter_context(patched(spec.loader, exec_module=execute_and_guard))
        return spec


def _guard(mpi: Any, stack: ExitStack) -> None:
    has_warned = False

    def rank(comm: Any) -> int:
        nonlocal has_warned
        workers = current_group()
        if workers is not None and workers.size > 1 and not has_warned:
            has_warned = True
            log.warning(
                "mpi4py's COMM_WORLD.rank is 0 on all simulated workers, which are threads of one "
                "process: if it selects their data or seeds, use localsgd.world().rank instead"
            )
        return int(mpi.Intracomm.Get_rank(comm))

    guarded = type("Intracomm", (mpi.Intracomm,), {"Get_rank": rank, "rank": property(rank)})
    stack.enter_context(patched(mpi, COMM_WORLD=guarded(mpi.COMM_WORLD)))
