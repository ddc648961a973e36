"""Fine-tunes bfloat16 weights so slowly that few of them change; each rank saves its progress."""

import torch
import torch.distributed as dist
from torch import nn

RATE = 1e-6


class SignsWithMasters(torch.optim.Optimizer):
    """Like Adam, it moves each value by about the rate."""

    def step(self):
        for param in self.param_groups[0]["params"]:
            master = self.state[param].setdefault("master", param.detach().float())
            param.data.copy_(master.sub_(param.grad.sign(), alpha=RATE))


dist.init_process_group("gloo")
torch.manual_seed(0)
layer = nn.Linear(64, 64, bias=False, dtype=torch.bfloat16)
nn.init.normal_(layer.weight, std=0.02)
start = layer.weight.detach().float()
model = nn.parallel.DistributedDataParallel(layer)
optimizer = SignsWithMasters(model.parameters(), {"lr": RATE})
torch.manual_seed(1 + dist.get_rank())
for x in torch.randn(48, 8, 64).bfloat16():
    optimizer.zero_grad()
    (model(x) - x).square().mean().backward()
    optimizer.step()
torch.save(optimizer.state[layer.weight]["master"] - start, f"progress-{dist.get_rank()}.pt")
dist.barrier()
