"""One-line constructors of published methods."""

from localsgd.methods.auto import AutoSGD
from localsgd.methods.control_variates import Controlled, check_plain
from localsgd.methods.diloco import DecoupledDiLoCo, DiLoCo, StreamingDiLoCo
from localsgd.methods.easgd import EASGD, Momenta
from localsgd.methods.local_sgd import LocalSGD, OverlappedSGD, SlowMo
from localsgd.methods.method import (
    FrontDoor,
    Options,
    Recipe,
    add_observers,
    periodic,
    round_options,
)
from localsgd.methods.scaffold import SCAFFOLD
from localsgd.methods.shared_diloco import SharedDiLoCo

__all__ = [
    "EASGD",
    "SCAFFOLD",
    "AutoSGD",
    "Controlled",
    "DecoupledDiLoCo",
    "DiLoCo",
    "FrontDoor",
    "LocalSGD",
    "Momenta",
    "Options",
    "OverlappedSGD",
    "Recipe",
    "SharedDiLoCo",
    "SlowMo",
    "StreamingDiLoCo",
    "add_observers",
    "check_plain",
    "periodic",
    "round_options",
]
