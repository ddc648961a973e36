"""Train a classifier on several workers, validate after each epoch, and resume if stopped."""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from localsgd.torch import AutoSGD, Checkpoints, ShardSampler, every, local_device, world

EPOCHS = 4

# The processes of a DataLoader with num_workers import this file, too.
if __name__ == "__main__":
    comm, device = world(), local_device()

    # Put your data here. It is the same on all workers; the sampler divides it.
    inputs = torch.randn(9216, 16, generator=torch.Generator().manual_seed(0))
    labels = inputs[:, :4].argmax(dim=1)
    dataset = TensorDataset(inputs[1024:], labels[1024:])
    sampler = ShardSampler(len(dataset), batch_size=32)  # per worker
    loader = DataLoader(dataset, batch_sampler=sampler)

    model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4)).to(device)
    optimizer = AutoSGD(torch.optim.AdamW(model.parameters(), lr=3e-3), model=model)

    parts = {"model": model, "optimizer": optimizer, "sampler": sampler}
    parts["dropout"] = torch.default_generator
    with optimizer, Checkpoints("checkpoints", parts, when=every(100)) as saves:
        saves.load()  # does nothing in the first run
        for epoch in range(sampler.epoch, EPOCHS):
            model.train()
            for x, y in loader:
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x.to(device)), y.to(device)).backward()
                optimizer.step()
                saves.after(optimizer.steps)
            optimizer.flush()  # now all workers have the same model
            if comm.rank == 0:
                model.eval()
                with torch.no_grad():
                    correct = model(inputs[:1024].to(device)).argmax(dim=1).cpu() == labels[:1024]
                print(f"epoch {epoch + 1}: accuracy {correct.float().mean():.1%}")
    if comm.rank == 0:
        torch.save(model.state_dict(), "model.pt")
