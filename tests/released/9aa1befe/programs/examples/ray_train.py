"""Train with ``AutoSGD`` in the workers of Ray Train, instead of DDP.

Run it with ``python examples/ray_train.py``. Needs ``pip install '.[torch]' 'ray[train]'``.
"""

import torch
from ray.train import ScalingConfig
from ray.train.torch import TorchTrainer, prepare_data_loader, prepare_model

from localsgd.torch import AutoSGD


def train():
    model = prepare_model(torch.nn.Linear(3, 1, bias=False), parallel_strategy=None)
    optimizer = AutoSGD(torch.optim.SGD(model.parameters(), lr=0.1), model=model)
    x = torch.randn(4096, 3, generator=torch.Generator().manual_seed(0))
    data = torch.utils.data.TensorDataset(x, x @ torch.tensor([[1.0], [2.0], [3.0]]))
    with optimizer:
        for x, y in prepare_data_loader(torch.utils.data.DataLoader(data, batch_size=16)):
            optimizer.zero_grad()
            (model(x) - y).square().mean().backward()
            optimizer.step()
    print(optimizer.comm.size, "workers learned", model.weight.round(decimals=2).tolist())


TorchTrainer(train, scaling_config=ScalingConfig(num_workers=2)).fit()
