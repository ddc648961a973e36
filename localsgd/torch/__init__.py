"""Local SGD for PyTorch, on MPI or a torch.distributed group, with the names of torch."""

from localsgd.comm import codecs
from localsgd.torch.arrays import adopt, workers
from localsgd.torch.averagers import (
    CoreAverager,
    HierarchicalModelAverager,
    ModelAverager,
    PeriodicModelAverager,
    average_parameters,
    average_parameters_or_parameter_groups,
    get_params_to_average,
)
from localsgd.torch.checkpoint import Checkpoints
from localsgd.torch.comm import communicator, world
from localsgd.torch.device import local_device
from localsgd.torch.elastic import Survival
from localsgd.torch.gradients import GradientStage, PostLocalSGDState, post_localSGD_hook
from localsgd.torch.methods import (
    EASGD,
    SCAFFOLD,
    DecoupledDiLoCo,
    DiLoCo,
    LocalSGD,
    OverlappedSGD,
    SlowMo,
    StreamingDiLoCo,
)
from localsgd.torch.training import PostLocalSGDOptimizer

__all__ = [
    "EASGD",
    "SCAFFOLD",
    "Checkpoints",
    "CoreAverager",
    "DecoupledDiLoCo",
    "DiLoCo",
    "GradientStage",
    "HierarchicalModelAverager",
    "LocalSGD",
    "ModelAverager",
    "OverlappedSGD",
    "PeriodicModelAverager",
    "PostLocalSGDOptimizer",
    "PostLocalSGDState",
    "SlowMo",
    "StreamingDiLoCo",
    "Survival",
    "adopt",
    "average_parameters",
    "average_parameters_or_parameter_groups",
    "codecs",
    "communicator",
    "get_params_to_average",
    "local_device",
    "post_localSGD_hook",
    "workers",
    "world",
]
