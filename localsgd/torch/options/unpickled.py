"""``Unpickled``: the adapter of an unpickled averager, until its first use connects the workers.

So one process can open a pickled optimizer, and read its state.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from localsgd.core.averager import ModelAverager
from localsgd.torch.model import with_arrays
from localsgd.torch.options.distributed_states import follow_saved_keys


class Unpickled:
    """Keeps the constructor's arguments and the saved state."""

    def __init__(
        self, averager: ModelAverager, arguments: Mapping[str, Any], saved: Mapping[str, Any]
    ) -> None:
        self._averager = averager
        self._arguments = arguments
        self.saved = dict(saved)
        self._optim: Any = None
        self.arrangement: Any = None

    def attach(self, optim: Any, arrangement: Any = None) -> None:
        self._optim = optim
        self.arrangement = arrangement or self.arrangement

    def state_dict(self) -> dict[str, Any]:
        follow_saved_keys()
        return dict(self.saved)

    def connect(self) -> None:
        """Runs the averager's constructor, which replaces this adapter. Collective."""
        averager: Any = self._averager
        if averager.adapter is self:
            type(averager).__init__(averager, **self._arguments)
            averager.rule.load_state_dict(with_arrays(self.saved))
            averager.adapter.attach(self._optim, self.arrangement)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        self.connect()
        return getattr(self._averager.adapter, name)
