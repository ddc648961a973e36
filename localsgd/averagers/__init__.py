"""Averagers: they decide when workers average, and how the parameters are combined."""

from localsgd.averagers.auto import AutoAverager, communicating
from localsgd.averagers.averager import ModelAverager, agreed_schedule
from localsgd.averagers.counting import Ledger
from localsgd.averagers.direction import DirectionalAverager
from localsgd.averagers.dynamic import DynamicAverager
from localsgd.averagers.elastic import Ahead, ElasticAverager
from localsgd.averagers.fragment import Fragment
from localsgd.averagers.guard import RAISING, Guard
from localsgd.averagers.hooks import (
    WATCHERS,
    Companion,
    Kind,
    Noting,
    Observer,
    Round,
    Scheduled,
    is_buffers,
)
from localsgd.averagers.kept_arrays import KeptArrays, Use
from localsgd.averagers.low_rank import LowRankAverager
from localsgd.averagers.mean import Mean
from localsgd.averagers.model_averaging import (
    GroupSize,
    HierarchicalModelAverager,
    PeriodicModelAverager,
)
from localsgd.averagers.moves import (
    MovesAverager,
    checked_codec,
    require_carried,
    weights_of_all,
)
from localsgd.averagers.oneshot import average_parameters
from localsgd.averagers.participation import Participation
from localsgd.averagers.proportional import ProportionalAverager
from localsgd.averagers.rounds import Due
from localsgd.averagers.sparse_rounds import SparseAverager
from localsgd.averagers.streaming import OverlappedAverager, StreamingAverager
from localsgd.averagers.supports import Supports

__all__ = [
    "RAISING",
    "WATCHERS",
    "Ahead",
    "AutoAverager",
    "Companion",
    "DirectionalAverager",
    "Due",
    "DynamicAverager",
    "ElasticAverager",
    "Fragment",
    "GroupSize",
    "Guard",
    "HierarchicalModelAverager",
    "KeptArrays",
    "Kind",
    "Ledger",
    "LowRankAverager",
    "Mean",
    "ModelAverager",
    "MovesAverager",
    "Noting",
    "Observer",
    "OverlappedAverager",
    "Participation",
    "PeriodicModelAverager",
    "ProportionalAverager",
    "Round",
    "Scheduled",
    "SparseAverager",
    "StreamingAverager",
    "Supports",
    "Use",
    "agreed_schedule",
    "average_parameters",
    "checked_codec",
    "communicating",
    "is_buffers",
    "require_carried",
    "weights_of_all",
]
