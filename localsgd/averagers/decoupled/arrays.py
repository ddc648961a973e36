"""``OwnedFragments``: the kept arrays of asynchronous training."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from localsgd.arrays import Arena
from localsgd.averagers.decoupled.history import leaves_out_frozen
from localsgd.core.kept_arrays import KeptArrays, Use
from localsgd.store import Entries, Parameter, Parameters, Value, weakly


class OwnedFragments(KeptArrays):
    """Stands for the arrays of fragments, each of which is on the worker that merges it."""

    _has_begun, _leaves_out_frozen = False, True
    included: Sequence[str] = ()

    def attach(
        self,
        begin: Callable[[Sequence[Arena]], None],
        prepare_change: Callable[[Parameters, Parameters], None],
        replay: Path | None,
    ) -> None:
        """Sets the averager's methods that create the fragments, and end the former ones."""
        self._begin, self._prepare_change = weakly(begin), weakly(prepare_change)
        self.is_always_divided = True
        # A missing record is reported on all ranks when training begins.
        with suppress(OSError, ValueError):
            self._leaves_out_frozen = replay is None or leaves_out_frozen(replay)

    @property
    def are_plain(self) -> bool:
        return self.optimizer is None

    def include_frozen(self, names: list[str]) -> None:
        """Keeps these frozen parameters in the fragments, also after the next checkpoint."""
        self._leaves_out_frozen, self.included = False, names

    def entries(self, use: Use) -> dict[str, Entries]:
        return {"frozen": Value(self, "included")} if self.included else {}

    @property
    def are_needed(self) -> bool:
        return True

    @property
    def leaves_out_frozen(self) -> bool:
        return self._leaves_out_frozen

    @property
    def begun(self) -> bool:
        return self._has_begun

    def begin(self, arenas: Sequence[Arena]) -> None:
        self._begin(arenas)
        self._has_begun = True

    def change(
        self,
        before: Parameters,
        now: Parameters,
        origins: Mapping[Parameter, Parameter],
        begin: Callable[[], None],
    ) -> None:
        self._prepare_change(before, now)
        begin()
