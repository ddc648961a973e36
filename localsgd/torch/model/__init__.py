"""Connects torch tensors to the arenas of ``localsgd.arrays``."""

from localsgd.torch.model.adoption import adopt, adopt_whole, adopted_models, buffer_rules
from localsgd.torch.model.arrangement import (
    Arrangement,
    are_same,
    arranged,
    loaded_arrangement,
    saved_arrangement,
)
from localsgd.torch.model.buffers import ModuleBuffers
from localsgd.torch.model.layouts import (
    like_parameters,
    place_of,
    with_arrays,
    with_tensors,
)
from localsgd.torch.model.places import Placed, on_host, placed
from localsgd.torch.model.refusals import check_no_masters, check_optimizer, check_tensor
from localsgd.torch.model.shards import (
    is_sharded,
    local_of,
    memory_of,
    pipelines_of,
    sharded_like,
    with_padding,
)
from localsgd.torch.model.starting import warn_of_other_rates, warn_of_other_values
from localsgd.torch.model.workers import check_workers, workers, workers_of, workers_training

__all__ = [
    "Arrangement",
    "ModuleBuffers",
    "Placed",
    "adopt",
    "adopt_whole",
    "adopted_models",
    "are_same",
    "arranged",
    "buffer_rules",
    "check_no_masters",
    "check_optimizer",
    "check_tensor",
    "check_workers",
    "is_sharded",
    "like_parameters",
    "loaded_arrangement",
    "local_of",
    "memory_of",
    "on_host",
    "pipelines_of",
    "place_of",
    "placed",
    "saved_arrangement",
    "sharded_like",
    "warn_of_other_rates",
    "warn_of_other_values",
    "with_arrays",
    "with_padding",
    "with_tensors",
    "workers",
    "workers_of",
    "workers_training",
]
