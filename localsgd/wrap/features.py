"""What every training under ``wrap`` needs from torch, with DDP or with sharding."""

from __future__ import annotations

import torch

from localsgd.comm.support.patches import Feature, Function

C10D = "torch.distributed.distributed_c10d"
DDP = "torch.nn.parallel.distributed:DistributedDataParallel"
JOIN = "torch.distributed.algorithms.join:Join"
OPTIMIZER = "torch.optim:Optimizer"


def uncompiled(function: Function) -> Function:
    """Keeps a function that may communicate out of the graphs of ``torch.compile``."""
    disabled: Function = torch.compiler.disable(function)  # type: ignore[no-untyped-call]
    return disabled


# Its patches are in calls.py.
STEPS = Feature(
    "wrap: following steps",
    lost="nothing is wrapped, and the program sends all gradients",
    # startup/sitecustomize.py replaces these before localsgd is imported.
    overrides={
        DDP: ["__init__", "__setstate__"],
        OPTIMIZER: ["__init__", "__setstate__"],
        "torch.autograd": ["backward"],
    },
    needs={
        "torch": ["_foreach_add_", "_foreach_copy_", "_foreach_mul", "_foreach_mul_"],
        "torch._C": [
            *("_current_graph_task_id", "_are_functorch_transforms_active", "_DisableAutocast"),
            *("_get_dispatch_mode", "_set_dispatch_mode", "_unset_dispatch_mode"),
            "_TorchDispatchModeKey",
        ],
        "torch._C._functorch": ["is_functorch_wrapped_tensor"],
        "torch._functorch.pyfunctorch": ["temporarily_clear_interpreter_stack"],
        "torch.distributed:ProcessGroup": [
            "_device_types",
            "_get_backend",
            "_set_default_backend",
            "_register_backend",
        ],
        "torch.distributed:ProcessGroupGloo._Options": ["_devices", "_timeout"],
        "torch._C._distributed_c10d:Backend": ["_get_sequence_number_for_group"],
        C10D: ["_world"],
    },
    attributes={
        "torch.nn:Module": ["_non_persistent_buffers_set"],
        "torch.amp.grad_scaler:GradScaler": ["_growth_tracker", "_step_supports_amp_scaling"],
    },
    decorator=uncompiled,
)
