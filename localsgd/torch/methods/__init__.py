"""One-line constructors of published methods, for torch optimizers."""

from localsgd.torch.methods.constructors import (
    EASGD,
    DecoupledDiLoCo,
    DiLoCo,
    LocalSGD,
    OverlappedSGD,
    SlowMo,
    StreamingDiLoCo,
)
from localsgd.torch.methods.scaffold import SCAFFOLD
from localsgd.torch.methods.shared_diloco import SharedDiLoCo
from localsgd.torch.tuning.auto_sgd import AutoSGD

__all__ = [
    "EASGD",
    "SCAFFOLD",
    "AutoSGD",
    "DecoupledDiLoCo",
    "DiLoCo",
    "LocalSGD",
    "OverlappedSGD",
    "SharedDiLoCo",
    "SlowMo",
    "StreamingDiLoCo",
]
