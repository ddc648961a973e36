"""The result of ``split`` on ranks that join none of the new groups."""

from __future__ import annotations

from typing import NoReturn

from ..topology import Topology


class NonMember:
    """Placeholder for a communicator; averagers with it count steps but do not average."""

    rank = -1
    size = 0
    topology: Topology
    # Written by averagers, never read.
    progress = memoryview(bytearray(8)).cast("q")

    def __repr__(self) -> str:
        return "NON_MEMBER"

    def close(self) -> None:
        """Does nothing, so that all ranks can close what ``split`` has returned."""

    def __reduce__(self) -> str:
        return "NON_MEMBER"

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):
            raise AttributeError(name)
        raise ValueError(f"this rank is not a member of the group, so it cannot use {name!r}")


NON_MEMBER = NonMember()
