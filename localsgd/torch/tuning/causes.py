"""``Causes``: after a failed round, the ranks agree on whether local steps must end, and why."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from typing import NamedTuple

from torch.optim import Optimizer

from localsgd.checks import digest_of
from localsgd.comm import Communicator, same_part
from localsgd.torch.device import to_host
from localsgd.torch.tuning.collectives import CollectiveWatch
from localsgd.torch.tuning.observer import Observer

_ADD_UPDATES = "For local steps, use an optimizer that adds updates, such as AdamW"


class Cause(NamedTuple):
    """Why local steps must end, and what the user can do."""

    seen: str
    remedy: str


class Causes:
    """Turns the ranks' findings into one cause, the same on all. All methods are collective."""

    def __init__(
        self, comm: Communicator, optimizers: Sequence[Optimizer], collectives: CollectiveWatch
    ) -> None:
        self._comm = comm
        self._collectives = collectives
        self._optimizer = " or ".join(dict.fromkeys(type(it).__name__ for it in optimizers))

    def find(self, observer: Observer | None) -> tuple[Cause | None, bool]:
        """The first cause, if there is one; and whether a rank has suspected one by mistake."""
        if cause := self.communication():
            return cause, False
        own = self._of_rounds(observer)
        of_ranks = self._comm.collect_ranks(own, label="the check of rounds")
        causes = (Cause(*cause) for cause, _ in of_ranks if cause is not None)
        return next(causes, None), any(is_mistaken for _, is_mistaken in of_ranks)

    def communication(self) -> Cause | None:
        """The cause, if all ranks have seen the optimizer communicate."""
        watch = self._collectives
        if not watch.is_needed:
            return None
        label = "collectives of the optimizer"
        if not all(self._comm.collect_ranks(watch.has_communicated, label=label)):
            watch.forget()
            return None
        return Cause(
            f"{self._optimizer} communicates in its step, so it needs equal gradients",
            "For local steps, use its version for a single device",
        )

    def untested(self, name: str, *, keeps_copy: bool, has_shards: bool) -> Cause | None:
        """The cause, if an untested optimizer works in a way that often defeats rounds."""
        own = [keeps_copy, has_shards]
        copies, shards = zip(*self._comm.collect_ranks(own, label="the optimizer"), strict=True)
        if any(copies):
            return Cause(
                f"{name} keeps a copy of the weights, which would undo rounds", _ADD_UPDATES
            )
        if any(shards):
            seen = f"{name} is untested on shards, and may need equal gradients"
            return Cause(seen, "For local steps, use an optimizer of torch, such as AdamW")
        return None

    def _of_rounds(self, observer: Observer | None) -> tuple[Cause | None, bool]:
        """As ``find``, but for this rank's samples."""
        undone: list[str] = []
        pulled: list[str] = []
        digests: dict[str, str] = {}
        if observer is not None:
            findings = observer.check.findings()
            undone = [*compress(observer.params, findings.undone)]
            pulled = [*compress(observer.params, findings.pulled)]
            rows = zip(observer.params, to_host([observer.sample])[0].numpy(), strict=True)
            digests = {name: digest_of(row)[:8] for name, row in compress(rows, findings.unreached)}
        unreached = self._differing(digests)
        if undone:
            seen = (
                f"the program or {self._optimizer} has undone the last rounds in "
                f"{_listed(undone)}, as by restoring weights or by computing them from a copy"
            )
            return Cause(seen, f"{_ADD_UPDATES}, and keep no copy across its step"), False
        if pulled:
            seen = f"{self._optimizer} pulls {_listed(pulled)} back to its own copy after rounds"
            return Cause(seen, _ADD_UPDATES), False
        if unreached:
            seen = f"the last rounds have not reached {_listed(unreached)}, in which workers differ"
            remedy = "For local steps, leave weights in their memory, and set rates in the groups"
            return Cause(seen, remedy), False
        if observer is not None and digests:
            observer.check.dismiss_unreached()
        return None, bool(digests)

    def _differing(self, digests: dict[str, str]) -> list[str]:
        """The parameters that rounds have changed on no worker, although the workers differ."""
        of_workers = same_part(self._comm).collect(digests, label="unchanged parameters")
        everywhere = (name for name in digests if all(name in other for other in of_workers))
        return [name for name in everywhere if len({other[name] for other in of_workers}) > 1]


def _listed(names: Sequence[str]) -> str:
    others = len(names) - 1
    return f"parameter {names[0]!r}{f' and {others} more' if others else ''}"
