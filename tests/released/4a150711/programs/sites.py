import os

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from localsgd.torch import SharedDiLoCo, lr

RUN, EPOCHS = os.environ.get("RUN", "runs/a"), int(os.environ.get("EPOCHS", "2"))
# The data must be the same in all jobs.
inputs = torch.randn(4096, 8, generator=torch.Generator().manual_seed(0))
dataset = TensorDataset(inputs, inputs.sin().sum(1, keepdim=True))

model = nn.Sequential(nn.Linear(8, 64), nn.Tanh(), nn.Linear(64, 1))
optimizer = SharedDiLoCo(
    torch.optim.AdamW(model.parameters(), lr=0.01),
    RUN,
    period="auto",
    model=model,
    rate=lr.cosine(EPOCHS * len(dataset)),
)
for x, y in optimizer.batches(DataLoader(dataset, batch_size=32), epochs=EPOCHS):
    optimizer.zero_grad()
    loss = nn.functional.mse_loss(model(x), y)
    loss.backward()
    optimizer.record_loss(loss)
    optimizer.step()
print(
    f"loss {nn.functional.mse_loss(model(inputs), dataset.tensors[1]):.6f}"
)  # the same in all jobs
