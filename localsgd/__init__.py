"""Data-parallel training that synchronizes every N steps instead of every step."""

from localsgd import gossip, lr, optim, outer, simulate
from localsgd.arrays import Arena, Buffers, Derived, FlatArrays, Subset, Variance, WeightedMean
from localsgd.averagers import (
    DirectionalAverager,
    DynamicAverager,
    ElasticAverager,
    HierarchicalModelAverager,
    LowRankAverager,
    OverlappedAverager,
    PeriodicModelAverager,
    ProportionalAverager,
    SparseAverager,
    StreamingAverager,
    average_parameters,
)
from localsgd.checkpoint import CheckpointError, Checkpoints, Preempted
from localsgd.comm import (
    NON_MEMBER,
    Communicator,
    MismatchError,
    NotFiniteError,
    RankFailure,
    Topology,
    Traffic,
    Workers,
    codecs,
    run_threads,
    solo,
    world,
)
from localsgd.data import RandomStreams, ShardSampler
from localsgd.decoupled import DecoupledAverager, Merging, Quorum
from localsgd.elastic import Survival
from localsgd.engine import Guard, ModelAverager, Participation
from localsgd.gradients import GradientStage
from localsgd.methods import (
    EASGD,
    SCAFFOLD,
    AutoSGD,
    DecoupledDiLoCo,
    DiLoCo,
    LocalSGD,
    OverlappedSGD,
    SharedDiLoCo,
    SlowMo,
    StreamingDiLoCo,
)
from localsgd.moved import add_former_names as _add_former_names
from localsgd.schedules import AdaComm, Schedule, Timed, aligned, every, post_local, quadratic, when
from localsgd.telemetry import Telemetry
from localsgd.training import PostLocalSGDOptimizer

_add_former_names()

__all__ = [
    "EASGD",
    "NON_MEMBER",
    "SCAFFOLD",
    "AdaComm",
    "Arena",
    "AutoSGD",
    "Buffers",
    "CheckpointError",
    "Checkpoints",
    "Communicator",
    "DecoupledAverager",
    "DecoupledDiLoCo",
    "Derived",
    "DiLoCo",
    "DirectionalAverager",
    "DynamicAverager",
    "ElasticAverager",
    "FlatArrays",
    "GradientStage",
    "Guard",
    "HierarchicalModelAverager",
    "LocalSGD",
    "LowRankAverager",
    "Merging",
    "MismatchError",
    "ModelAverager",
    "NotFiniteError",
    "OverlappedAverager",
    "OverlappedSGD",
    "Participation",
    "PeriodicModelAverager",
    "PostLocalSGDOptimizer",
    "Preempted",
    "ProportionalAverager",
    "Quorum",
    "RandomStreams",
    "RankFailure",
    "Schedule",
    "ShardSampler",
    "SharedDiLoCo",
    "SlowMo",
    "SparseAverager",
    "StreamingAverager",
    "StreamingDiLoCo",
    "Subset",
    "Survival",
    "Telemetry",
    "Timed",
    "Topology",
    "Traffic",
    "Variance",
    "WeightedMean",
    "Workers",
    "aligned",
    "average_parameters",
    "codecs",
    "every",
    "gossip",
    "lr",
    "optim",
    "outer",
    "post_local",
    "quadratic",
    "run_threads",
    "simulate",
    "solo",
    "when",
    "world",
]


def __getattr__(name: str) -> str:
    if name == "__version__":
        # Looked up when it is wanted, since that takes a while.
        from importlib.metadata import version

        return version("localsgd")
    raise AttributeError(f"module 'localsgd' has no attribute {name!r}")
