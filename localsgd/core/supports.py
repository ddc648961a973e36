"""``Supports``: what an averager works with. The refusals and the manual's table come from it."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Literal

type Feature = Literal[
    "companions", "samples", "uneven", "leaving_out", "verify", "new_schedule", "survival"
]


def _feature(option: str, refusal: str) -> bool:
    """Declares a feature by what the user types, and the error; it may use name and given."""
    return field(default=True, metadata={"option": option, "refusal": refusal})


@dataclass(frozen=True)
class Supports:
    """The features of a method; by default all."""

    companions: bool = _feature(
        '`state="mean"`',
        "{name} can only average parameters, got {given}: leave out state= and buffers=, or use a "
        "method with rounds of all workers, such as LocalSGD",
    )
    samples: bool = _feature(
        "`record_samples`",
        "{name} takes all weights from its graph, got others from record_samples() or unequal "
        "batch sizes",
    )
    uneven: bool = _feature(
        "`uneven()`",
        "uneven() does not work with {name}: let all workers take equally many steps, as with a "
        "ShardSampler",
    )
    leaving_out: bool = _feature(
        '`Guard("leave out")`',
        "guard must be Guard('raise') or None with {name}, which cannot leave workers out, got "
        "{given}",
    )
    verify: bool = _feature(
        "`Guard(verify=…)`",
        "guard must not have verify with {name}, whose workers differ after a round, got {given}",
    )
    new_schedule: bool = _feature(
        "a new `schedule`",
        "the schedule of {name} cannot be replaced, got {given}: call flush() and continue with a "
        "new one",
    )
    survival: bool = _feature(
        "`Survival`",
        "a Survival does not work with a {name}, which itself continues without lost workers, got "
        "one",
    )

    def require(self, feature: Feature, name: str, given: object = "") -> None:
        """Raises ValueError unless the averager with this name has the feature."""
        for each in fields(self):
            if each.name == feature and not vars(self)[feature]:
                raise ValueError(each.metadata["refusal"].format(name=name, given=given))

    def refused(self) -> list[str]:
        """The options that the averager refuses, as the manual writes them."""
        return [each.metadata["option"] for each in fields(self) if not vars(self)[each.name]]
