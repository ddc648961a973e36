"""Post-local SGD in other libraries. The arguments name a recipe, and whose classes it imports."""

import sys
from unittest.mock import patch

import lightning
import torch
import torch.distributed as dist
from accelerate import Accelerator
from lightning.pytorch.strategies import DDPStrategy
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_wrapper

RECIPE, SOURCE = sys.argv[1:]
if SOURCE == "torch":
    from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import (
        PostLocalSGDState,
        post_localSGD_hook,
    )
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
    from torch.distributed.optim import PostLocalSGDOptimizer
else:
    from localsgd.torch import (
        PeriodicModelAverager,
        PostLocalSGDOptimizer,
        PostLocalSGDState,
        post_localSGD_hook,
    )

WARMUP, PERIOD, STEPS = 3, 4, 14


class Model(lightning.LightningModule):
    """Each rank can teach only one of the weights."""

    def __init__(self):
        super().__init__()
        self.weights = torch.nn.Parameter(torch.zeros(2))

    def forward(self, target):
        return (self.weights[dist.get_rank()] - target).square()

    def training_step(self, target):
        return self(target)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)

    def on_train_end(self):
        torch.save(self.weights.detach().clone(), f"{SOURCE}-{dist.get_rank()}.pt")


class WithHooks(DDPStrategy):
    """Lightning registers hooks only if the device is a GPU."""

    def _register_ddp_hooks(self):
        with patch.object(WithHooks, "root_device", torch.device("cuda")):
            super()._register_ddp_hooks()


def trainer(**options):
    hook = {"ddp_comm_state": state, "ddp_comm_hook": post_localSGD_hook}
    strategy = WithHooks(**hook, model_averaging_period=PERIOD, **options)
    job = {"accelerator": "cpu", "devices": 2, "strategy": strategy}
    lightning.Trainer(max_epochs=1, barebones=True, **job).fit(model, torch.ones(STEPS))


def compressing_trainer():
    trainer(ddp_comm_wrapper=fp16_compress_wrapper)


def launching_trainer():
    trainer(start_method="fork")


def averaging_optimizer():
    return PostLocalSGDOptimizer(
        model.configure_optimizers(), PeriodicModelAverager(PERIOD, WARMUP)
    )


def loop(wrapper, optimizer, backward):
    for target in torch.ones(STEPS):
        backward(wrapper(target))
        optimizer.step()
        optimizer.zero_grad()
    model.on_train_end()


def fabric():
    library = lightning.Fabric(accelerator="cpu", devices=2, strategy="ddp")
    library.launch()
    wrapper, optimizer = library.setup(model, averaging_optimizer())
    wrapper._forward_module.register_comm_hook(state, post_localSGD_hook)
    loop(wrapper, optimizer, library.backward)
    return wrapper


def accelerate():
    library = Accelerator(cpu=True)
    wrapper, optimizer = library.prepare(model, averaging_optimizer())
    wrapper.register_comm_hook(state, post_localSGD_hook)
    # accelerate passes a closure, which torch's class does not take.
    loop(wrapper, optimizer.optimizer if SOURCE == "torch" else optimizer, library.backward)
    return wrapper


model = Model()
state = PostLocalSGDState(None, None, WARMUP, post_local_gradient_allreduce=False)
assert not dist.is_initialized(), "the library must choose the backend"
# torch's reducer can deadlock when it is freed.
kept = globals()[RECIPE]()
