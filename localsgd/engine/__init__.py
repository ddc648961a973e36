"""The engine of all methods: ``ModelAverager`` counts steps, runs rounds and keeps their state."""

from localsgd.engine.averager import ModelAverager, agreed_schedule
from localsgd.engine.counting import Ledger
from localsgd.engine.flushes import FlushOptions
from localsgd.engine.fragment import Fragment
from localsgd.engine.guard import RAISING, Guard
from localsgd.engine.hooks import (
    WATCHERS,
    Companion,
    Kind,
    Noting,
    Observer,
    Round,
    Scheduled,
    is_buffers,
)
from localsgd.engine.in_turn import InTurn
from localsgd.engine.kept_arrays import KeptArrays, Use
from localsgd.engine.mean import Mean
from localsgd.engine.participation import Participation
from localsgd.engine.phases import InPhases, Phase
from localsgd.engine.policy import StepPolicy
from localsgd.engine.rounds import Due
from localsgd.engine.streams import Streams
from localsgd.engine.supports import Supports

__all__ = [
    "RAISING",
    "WATCHERS",
    "Companion",
    "Due",
    "FlushOptions",
    "Fragment",
    "Guard",
    "InPhases",
    "InTurn",
    "KeptArrays",
    "Kind",
    "Ledger",
    "Mean",
    "ModelAverager",
    "Noting",
    "Observer",
    "Participation",
    "Phase",
    "Round",
    "Scheduled",
    "StepPolicy",
    "Streams",
    "Supports",
    "Use",
    "agreed_schedule",
    "is_buffers",
]
