import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, TensorDataset

from localsgd.torch import DiLoCo, ShardSampler, world

WARMUP, STEPS = 96, 192
comm = world()
inputs = torch.randn(1024, 4, generator=torch.Generator().manual_seed(0))
dataset = TensorDataset(inputs, inputs @ torch.tensor([[1.0], [-2.0], [0.5], [3.0]]))
sampler = ShardSampler(len(dataset), 128 // comm.size)

model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 1))
optimizer = DiLoCo(
    torch.optim.AdamW(model.parameters(), lr=0.05),
    period=8,
    model=model,
    warmup_steps=WARMUP,
    outer_momentum=0.3,
)
scheduler = LambdaLR(
    optimizer, lambda step: (1 - step / STEPS) * (1.0 if step < WARMUP else comm.size**0.5)
)
while optimizer.steps < STEPS:
    for x, y in DataLoader(dataset, batch_sampler=sampler):
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(x), y)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
optimizer.flush()
model.eval()
with torch.no_grad():
    loss = nn.functional.mse_loss(model(inputs), dataset.tensors[1])
print(f"worker {comm.rank} of {comm.size}: loss {loss:.4f}")  # the same on all workers

means = optimizer.mean()  # collective
if comm.rank == 0:
    average = {name: means.get(param, param) for name, param in model.named_parameters()}
    loss = nn.functional.mse_loss(torch.func.functional_call(model, average, (x,)), y)
    torch.save({**model.state_dict(), **average}, "model.pt")
