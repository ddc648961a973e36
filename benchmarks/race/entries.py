"""Who takes part in the race, with which settings, and on which links."""

from __future__ import annotations

from benchmarks.race.runs import Entry

DDP, FP16, POWER_SGD = "DDP", "DDP, fp16", "DDP, PowerSGD"
POST_LOCAL, TORCHFT = "torch's post-local SGD", "torchft's DiLoCo"
BY_HAND, AUTOMATIC = "localsgd by hand", "localsgd AutoSGD"
PEERS = (DDP, FP16, POWER_SGD, POST_LOCAL, TORCHFT)

PRETRAINED = "distilbert/distilgpt2"
WORKERS = {"gpt": 4, "fine-tuning": 2}
# In Gbit/s per host. On the first three, the bytes of a synchronous step of the GPT take about 0.1,
# 10 and 100 times as long as its computation.
LINKS = {"fast": 2.4, "middle": 0.024, "slow": 0.0024, "1 Gbit/s": 1.0}
FAST, MIDDLE, SLOW, GIGABIT = LINKS
TUNING_SEED, SEEDS = 0, (1, 2, 3)
# The loss to reach, relative to the last one of BASELINE.
TARGET = 1.03


def _torchft(period: int, steps: int, lr: float, outer_lr: float = 1.0, **more: int) -> Entry:
    options = {"period": period, "outer_lr": outer_lr, "outer_momentum": 0.6, **more}
    return Entry(TORCHFT, options, steps, lr=lr, beta=0.5)


def _by_hand(steps: int, outer_momentum: float, **rounds: int) -> Entry:
    inner = {"lr_factor": 0.45, "beta1": 0.5}
    return Entry(BY_HAND, {**rounds, "bits": 2, "outer_momentum": outer_momentum, **inner}, steps)


# What was tried for the peers, on TUNING_SEED.
TRIALS = [
    *(Entry(DDP, lr=lr) for lr in (0.008, 0.012, 0.018, 0.027)),
    Entry(POWER_SGD, {"rank": 2}, lr=0.012),
    Entry(POWER_SGD, {"rank": 2}, 2700, lr=0.012),
    Entry(POWER_SGD, {"rank": 1}, 3000),
    Entry(POST_LOCAL, {"period": 16}, 3600, lr=0.012),
    Entry(POST_LOCAL, {"period": 30}, 4500),
    Entry(POST_LOCAL, {"period": 30}, 4500, lr=0.027, beta=0.5),
    _torchft(30, 3600, 0.012),
    _torchft(60, 3600, 0.012),
    _torchft(60, 4500, 0.012, 0.8, delay=20),
    _torchft(100, 3600, 0.008),
]

BASELINE = Entry(DDP)
FEW_BYTES = _by_hand(1800, 0.75, period=9)
MUON_BASELINE = Entry(DDP, inner="Muon", lr=0.016, beta=0.9)
_OF_MUON = {"period": 10, "bits": 2, "outer_momentum": 0.5, "lr_factor": 0.6}
MUON_FEW_BYTES = Entry(BY_HAND, _OF_MUON, inner="Muon", lr=0.016, beta=0.9)
_BEST_PEER = _torchft(100, 4200, 0.008)
# These run on all links. Settings that ended near the target in their trial get more steps.
FIXED = [
    BASELINE,
    Entry(FP16),
    Entry(POWER_SGD, {"rank": 2}, 3150, lr=0.012),
    Entry(POST_LOCAL, {"period": 30}, 5400),
    _torchft(60, 3600, 0.012),
    _BEST_PEER,
    FEW_BYTES,
    _by_hand(2100, 0.7, period=14),
    _by_hand(2100, 0.7, period=10, fragments=2, delay=2),
    MUON_BASELINE,
    MUON_FEW_BYTES,
]
AUTOMATIC_ON = {link: Entry(AUTOMATIC, steps=2100) for link in (FAST, MIDDLE, SLOW)}
# Whole runs that check the times which are computed from short ones.
CHECKS = [(SLOW, FEW_BYTES), (MIDDLE, _BEST_PEER)]


def _fine_tuning(method: str, **options: float) -> Entry:
    return Entry(method, options, steps=16, lr=2e-4, beta=0.9)


FINE_TUNING = [
    _fine_tuning(DDP),
    _fine_tuning(POWER_SGD, rank=4),
    _fine_tuning(POST_LOCAL, period=4),
    _fine_tuning(TORCHFT, period=4, outer_lr=0.7, outer_momentum=0.6),
    _fine_tuning(BY_HAND, period=4, bits=2),
    _fine_tuning(AUTOMATIC),
]
