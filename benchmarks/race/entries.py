"""Who takes part in the race, with which settings, and on which links."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.race.runs import Entry, Run
from localsgd.tuning import Setting, with_momentum

DDP, FP16, POWER_SGD = "DDP", "DDP, fp16", "DDP, PowerSGD"
POST_LOCAL, TORCHFT = "torch's post-local SGD", "torchft's DiLoCo"
BY_HAND, AUTOMATIC = "localsgd by hand", "localsgd AutoSGD"
SYNCHRONOUS = (DDP, FP16, POWER_SGD)
PEERS = (*SYNCHRONOUS, POST_LOCAL, TORCHFT)

WORKERS = {"gpt": 4, "large batches": 4}
# In Gbit/s per host. The bytes of a synchronous step of the GPT take about 0.1,
# 10 and 100 times as long as its computation.
LINKS = {"fast": 2.4, "middle": 0.024, "slow": 0.0024}
FAST, MIDDLE, SLOW = LINKS
SEEDS = (1, 2, 3)
# The loss to reach, relative to the last one of BASELINE.
TARGET = 1.03


def link_name(link: str) -> str:
    gbit = LINKS[link]
    return f"{gbit:g} Gbit/s" if gbit >= 1 else f"{1e3 * gbit:g} Mbit/s"


BASELINE, UNTUNED = Entry(DDP), Entry(AUTOMATIC)
MUON_BASELINE = Entry(DDP, inner="Muon", lr=0.016, beta=0.9)
# By the rule of AutoSGD, with the shortest periods that send 100 times fewer bytes than DDP.
FEW_BYTES = Entry(BY_HAND, with_momentum(Setting(9, 2), "adam", workers=WORKERS["gpt"]).options())
_OF_MUON = with_momentum(Setting(10, 2), "muon", workers=WORKERS["gpt"]).options()
MUON_FEW_BYTES = replace(MUON_BASELINE, method=BY_HAND, options=_OF_MUON)


def _torchft(steps: int, beta: float, **options: float) -> Entry:
    return Entry(TORCHFT, {**options, "outer_lr": 1.0}, steps, lr=0.008, beta=beta)


def _by_hand(steps: int, **options: float) -> Entry:
    return Entry(BY_HAND, {"period": 12, **options}, steps, lr=0.008, beta=0.5)


# The results of ``search.py``. PowerSGD is slow on a CPU, so it only uses the slow link's.
_EVERYWHERE = [BASELINE, Entry(FP16), Entry(POWER_SGD, {"rank": 1}, 2900, lr=0.012, beta=0.2)]
_BLOCKING = _torchft(2100, 0.8, period=32, outer_momentum=0.8)
_STREAMING = _torchft(3600, 0.5, period=100, fragments=4, delay=24, outer_momentum=0.75)
ON = {
    FAST: [
        *_EVERYWHERE,
        MUON_BASELINE,
        Entry(POST_LOCAL, {"period": 6}, 2500, beta=0.9),
        _BLOCKING,
        _by_hand(1800, bits=8, outer_momentum=0.8),
        UNTUNED,
    ],
    MIDDLE: [
        *_EVERYWHERE,
        Entry(POST_LOCAL, {"period": 24}, 3800, beta=0.9),
        _BLOCKING,
        _by_hand(1900, bits=2, outer_momentum=0.8),
        UNTUNED,
    ],
    SLOW: [
        *_EVERYWHERE,
        Entry(POST_LOCAL, {"period": 200}, 5800, lr=0.012, beta=0.9),
        _STREAMING,
        _by_hand(2600, bits=1, delay=3, outer_momentum=0.7),
        UNTUNED,
        FEW_BYTES,
        MUON_FEW_BYTES,
    ],
}
# A whole run that checks the times which are computed from short ones.
CHECK = Run("gpt", MIDDLE, Entry(FP16), SEEDS[0])
LARGE_BATCHES = [Entry(DDP, steps=200), Entry(AUTOMATIC, steps=200)]
