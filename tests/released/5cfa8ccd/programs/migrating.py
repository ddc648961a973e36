import torch

from localsgd.torch import LocalSGD

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
training = LocalSGD(optimizer, period=4, model=model, warmup_steps=1000)
