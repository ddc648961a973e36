"""Who takes part, with which settings, and which runs are whole.

The loss of a peer does not depend on the link. So it trains once for each of its settings, and on
other links a few steps give its times.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from benchmarks.race.entries import BY_HAND, DDP, FP16, POST_LOCAL, POWER_SGD, TORCHFT
from benchmarks.two.runs import LINKS, Run

ONE, OURS = "one machine", "localsgd wrap"
FAST, GIGABIT, SLOW = LINKS


@dataclass(frozen=True)
class Entry:
    """A method on a link: the run that gives its times, and that for its losses, if any."""

    method: str
    timed: Run
    trained: Run | None

    @property
    def settings(self) -> str:
        options = self.timed.options.get("options", {})
        return ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in options.items())


def _peer(method: str, link: str, stop: int | None = None, **options: Any) -> Run:
    given = {"peer": method, "options": options} if method != DDP else {}
    return Run(method, link, given | ({"stop": stop} if stop else {}))


def _diloco(link: str, period: int, stop: int | None = None) -> Run:
    return _peer(TORCHFT, link, stop, period=period, outer_lr=1.0, outer_momentum=0.5)


ALONE = Run(ONE, None)
# Rounds then take about a tenth of the time at 1 Gbit/s, and a third at 100 Mbit/s, where a longer
# period would leave only one.
_PERIOD, _LONG_PERIOD = 8, 20
_WHOLE = [
    _peer(POST_LOCAL, GIGABIT, period=_PERIOD),
    _diloco(GIGABIT, _PERIOD),
]
_TIMED = {
    FAST: [
        _peer(POST_LOCAL, FAST, _PERIOD, period=_PERIOD),
        _diloco(FAST, _PERIOD, _PERIOD),
    ],
    GIGABIT: _WHOLE,
    SLOW: [
        _peer(POST_LOCAL, SLOW, period=_LONG_PERIOD),
        _diloco(SLOW, _LONG_PERIOD),
    ],
}


def on(link: str) -> list[Entry]:
    """DDP has the losses of one machine, which its hook for fp16 gets, too.

    PowerSGD's steps take longer than those of one machine, so it is only timed.
    """
    stop, ours = 2 if link == SLOW else 5, Run(OURS, link, wrap=())
    synchronous = [Entry(it, _peer(it, link, stop), ALONE) for it in (DDP, FP16)]
    synchronous.append(Entry(POWER_SGD, _peer(POWER_SGD, link, 4, rank=4), None))
    pairs = zip(_TIMED[link], _WHOLE, strict=True)
    others = [Entry(run.name, run, run if run.is_whole else whole) for run, whole in pairs]
    return [*synchronous, *others, Entry(OURS, ours, ours)]


def _synchronous(name: str, link: str, **options: Any) -> tuple[Run, Run]:
    ours = Run(f"{name}, synchronous", link, options, ("--settings", "{}"))
    return Run(f"{name}, {DDP}", link, options), ours


_LORA = {"model": "LoRA", "stop": 5}
_ROUNDS = "{0: dict(period=8, bits=1, direct=True, outer_momentum=0.6)}"
# By name, a run to compare with, and ours.
STEPS: dict[str, tuple[Run, Run]] = {
    **{
        f"synchronous, {link}": (on(link)[0].timed, _synchronous("whole", link, stop=5)[1])
        for link in (FAST, GIGABIT)
    },
    f"synchronous, a GPT of 0.2 M, {FAST}": _synchronous(
        "small", FAST, model="small", steps=200, stop=200
    ),
    f"synchronous, LoRA, {GIGABIT}": _synchronous("LoRA", GIGABIT, **_LORA),
    f"as it chooses, LoRA, {SLOW}": (
        Run("LoRA", SLOW, _LORA),
        Run("LoRA, chosen", SLOW, _LORA, ()),
    ),
}
# The same rounds in a script that calls AutoSGD, and under wrap.
PORTED = (
    _peer(BY_HAND, GIGABIT, 10, period=8, bits=1, direct=True, outer_momentum=0.6),
    Run("given rounds", GIGABIT, {"stop": 10}, ("--settings", _ROUNDS)),
)
