"""What programs do with DDP and their optimizers: one job runs all, or those that are named.

Each takes 16 steps unless it says otherwise, and returns its model. Each rank saves the state of
all models, and writes a line with the name before each, so that messages can be told apart.
"""

import copy
import gc
import io
import sys
from contextlib import nullcontext

import task
import torch
import torch.distributed as dist
from task import X, Y
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

HABITS = {}


def habit(function):
    HABITS[function.__name__] = function
    return function


def batches(epochs, size=32):
    """The first host never sees the last input, so it can learn its weights only from the other."""
    seen = torch.tensor([1] * 15 + [not task.is_on_first_host()])
    size = size * 2 // dist.get_world_size()
    return ((x * seen, y) for x, y in task.batches(epochs, size))


def network(*between):
    """With other values on each rank. The first matrix is large enough to be rounded."""
    torch.manual_seed(dist.get_rank())
    return nn.Sequential(nn.Linear(16, 64), *between, nn.Tanh(), nn.Linear(64, 4))


def sgd(params):
    return torch.optim.SGD(params, 0.1, momentum=0.5)


def train(model, *optimizers, epoch=0):
    for x, y in batches([epoch]):
        cross_entropy(model(x), y).backward()
        # Only the mean of the gradients gives DDP's result here.
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    return model


def plain(net, **options):
    return train(DistributedDataParallel(net, **options), sgd(net.parameters()))


@habit
def bucket_views_and_static_graph():
    return plain(network(), gradient_as_bucket_view=True, static_graph=True, bucket_cap_mb=1)


@habit
def other_group_of_all_ranks():
    return plain(network(), process_group=dist.new_group())


@habit
def no_initial_copy():
    net = network()
    for param in net.parameters():
        dist.broadcast(param.data, 0)
    return plain(net, init_sync=False)


@habit
def accumulation():
    model = DistributedDataParallel(network())
    optimizer = sgd(model.parameters())
    for number, (x, y) in enumerate(batches([0], 8)):
        # Three of four passes are averaged.
        with model.no_sync() if number % 4 == 0 else nullcontext():
            loss = cross_entropy(model(x), y) / 4
        loss.backward()
        if number % 4 == 3:
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            model.zero_grad(set_to_none=False)
    return model


class Branches(nn.Module):
    def __init__(self):
        super().__init__()
        self.net, self.of_ranks = network(), nn.ModuleList(nn.Linear(4, 4) for _ in range(3))

    def forward(self, x):
        return (out := self.net(x)) + self.of_ranks[dist.get_rank()](out)


@habit
def unused_parameters():
    return plain(Branches(), find_unused_parameters=True)


class Centering(nn.Module):
    """Its buffers change in each step, and affect it."""

    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(64))
        self.register_buffer("cache", torch.zeros(64), persistent=False)

    def forward(self, x):
        self.center.lerp_(x.detach().mean(0), 0.1 * self.training)
        self.cache.copy_(x.detach()[0] / 100)
        return x - self.center - self.cache


@habit
def buffers():
    """100 steps, so that rounds average buffers."""
    model = DistributedDataParallel(network(nn.BatchNorm1d(64), Centering()))
    optimizer = sgd(model.parameters())
    for x, y in [*batches(range(7))][:100]:
        cross_entropy(model(x), y).backward()
        optimizer.step(), optimizer.zero_grad()
    with torch.no_grad():
        model.eval()(X)
    return model


@habit
def own_buffers():
    net = network(nn.BatchNorm1d(64), Centering())
    net[2].center += dist.get_rank()
    return plain(net, broadcast_buffers=False)


class Checkpointed(nn.Module):
    def __init__(self, reentrant):
        super().__init__()
        self.net, self.shared, self.reentrant = network(), nn.Linear(64, 64), reentrant

    def forward(self, x):
        x = self.net[0](x)
        for layer in (self.shared, self.shared, self.net[1:]):
            x = checkpoint(layer, x, use_reentrant=self.reentrant)
        return x


@habit
def checkpoints():
    return plain(Checkpointed(reentrant=False))


@habit
def reentrant_checkpoints():
    return plain(Checkpointed(reentrant=True), static_graph=True)


@habit
def compiled_inside():
    return plain(torch.compile(network(), backend="aot_eager"))


@habit
def compiled_outside():
    model = DistributedDataParallel(network())
    return train(torch.compile(model, backend="aot_eager"), sgd(model.parameters()))


@habit
def copies_and_pickles():
    model = plain(network())
    torch.save(copy.deepcopy(model), file := io.BytesIO())
    file.seek(0)
    model = torch.load(file, weights_only=False)
    assert type(model) is DistributedDataParallel
    return train(model, sgd(model.parameters()), epoch=1)


@habit
def communication_hook():
    model = DistributedDataParallel(network())
    model.register_comm_hook(None, fp16_compress_hook)
    return train(model, sgd(model.parameters()))


def uneven(**options):
    """Rank 0 runs out of data first, and then rank 1."""
    model = DistributedDataParallel(network())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for epoch in range(2):
        with model.join(**options):
            for x, y in [*batches([epoch])][: 9 if dist.get_rank() == epoch else 16]:
                cross_entropy(model(x), y).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
                optimizer.zero_grad()
    return model


@habit
def join():
    return uneven()


@habit
def join_without_idle_ranks():
    return uneven(divide_by_initial_world_size=False)


@habit
def passes_of_one_rank():
    """Rank 0 alone traces the model before training, and computes saliency maps during it."""
    model = DistributedDataParallel(network())
    optimizer = sgd(model.parameters())
    if dist.get_rank() == 0:
        model(X)
    dist.barrier()
    for epoch in range(2):
        train(model, optimizer, epoch=epoch)
        if dist.get_rank() == 0:
            model.module(X).sum().backward()
            optimizer.zero_grad()
        dist.barrier()
    return model


@habit
def probe_of_one_rank():
    """Its optimizer also lists the body, which gets no gradient."""
    model = DistributedDataParallel(net := network())
    train(model, optimizer := sgd(model.parameters()))
    if dist.get_rank() == 0:
        of_probe = sgd([*net.parameters(), *(head := nn.Linear(4, 4)).parameters()])
        cross_entropy(head(net(X).detach()), Y).backward()
        of_probe.step()
    return train(model, optimizer, epoch=1)


@habit
def early_views():
    model = DistributedDataParallel(network())
    views = model.state_dict()
    train(model, sgd(model.parameters()))
    assert all(views[name].is_set_to(it) for name, it in model.state_dict().items())
    return model


@habit
def closure():
    model = DistributedDataParallel(network())
    optimizer = sgd(model.parameters())
    for x, y in batches([0]):

        def loss_of_batch(x=x, y=y):
            optimizer.zero_grad()
            (loss := cross_entropy(model(x), y)).backward()
            return loss

        assert optimizer.step(closure=loss_of_batch) > 0
    return model


@habit
def optimizer_and_scheduler_first():
    net, rates = network(), []
    optimizer = torch.optim.AdamW(net.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=17)
    attributes = {*vars(optimizer), "_opt_called"}
    optimizer.register_step_post_hook(lambda *_: rates.append(scheduler.get_last_lr()))
    model = DistributedDataParallel(net)
    for x, y in batches([0]):
        cross_entropy(model(x), y).backward()
        optimizer.step(), scheduler.step(), optimizer.zero_grad()
    assert len(rates) == 16 and {*vars(optimizer)} == attributes
    assert {*optimizer.state_dict()} == {"state", "param_groups"}
    copy.deepcopy(optimizer).step()
    return model


@habit
def optimizer_after_first_pass():
    model = DistributedDataParallel(network())
    cross_entropy(model(X[dist.get_rank() :: 2]), Y[dist.get_rank() :: 2]).backward()
    (optimizer := sgd(model.parameters())).step()
    optimizer.zero_grad()
    return train(model, optimizer)


@habit
def two_optimizers():
    model = DistributedDataParallel(net := network())
    return train(model, sgd(net[0].parameters()), torch.optim.Adam(net[2].parameters(), 0.01))


@habit
def optimizers_in_turns():
    """Each freezes the parameters of the other during its step, as Lightning does for a GAN."""
    model = DistributedDataParallel(net := network(), find_unused_parameters=True)
    optimizers = [sgd(net[0].parameters()), sgd(net[2].parameters())]
    for step, (x, y) in enumerate(batches([0])):
        net[0].requires_grad_(step % 2 == 0), net[2].requires_grad_(step % 2 == 1)
        cross_entropy(model(x), y).backward()
        optimizers[step % 2].step()
        model.zero_grad()
    return model


@habit
def second_phase():
    """The first optimizer trains only the head, and stays alive."""
    model = DistributedDataParallel(net := network())
    train(model, first := sgd(net[2].parameters()))
    model.zero_grad()
    train(model, torch.optim.Adam(net.parameters(), 0.01), epoch=1)
    assert first.state
    return model


@habit
def second_wrapper():
    net = network()
    net[0].requires_grad_(False)
    first = plain(net)
    model = DistributedDataParallel(first.module.requires_grad_(True))
    return train(model, sgd(net.parameters()), epoch=1)


@habit
def optimizers_made_ahead():
    model = DistributedDataParallel(network())
    for epoch, optimizer in enumerate([sgd(model.parameters()), sgd(model.parameters())]):
        train(model, optimizer, epoch=epoch)
    return model


@habit
def separate_passes_of_one_optimizer():
    models = nn.ModuleList(DistributedDataParallel(network()) for _ in range(2))
    optimizer = sgd(models.parameters())
    for x, y in batches([0]):
        for loss in [cross_entropy(model(x), y) for model in models]:
            loss.backward()
        nn.utils.clip_grad_norm_(models.parameters(), 0.5)
        optimizer.step(), optimizer.zero_grad()
    return models


@habit
def teacher_that_is_never_trained():
    teacher, model = DistributedDataParallel(network()), DistributedDataParallel(network())
    optimizer = sgd(model.parameters())
    for x, y in batches([0]):
        with torch.no_grad():
            soft = teacher(x).softmax(1)
        (cross_entropy(out := model(x), y) + cross_entropy(out, soft) / 10).backward()
        optimizer.step(), optimizer.zero_grad()
    return nn.ModuleList([teacher, model])


@habit
def gan():
    generator, critic = (DistributedDataParallel(it) for it in (network(), nn.Linear(4, 1)))
    of_generator, of_critic = sgd(generator.parameters()), sgd(critic.parameters())
    for x, y in batches([0]):
        fake = generator(x).softmax(1)
        of_critic.zero_grad()
        critic(torch.eye(4)[y]).sigmoid().mean().neg().backward()
        critic(fake.detach()).sigmoid().mean().backward()
        of_critic.step()
        of_generator.zero_grad()
        critic(fake).sigmoid().mean().neg().backward()
        of_generator.step()
    return nn.ModuleList([generator, critic])


@habit
def parameters_of_each_rank():
    """DDP ignores one, and has never seen another."""
    net = network()
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["2.bias"])
    model = nn.Sequential(DistributedDataParallel(net), nn.Linear(4, 4))
    optimizer = sgd(model.parameters())
    for x, y in batches([0]):
        cross_entropy(model(x), y).backward()
        optimizer.step(), optimizer.zero_grad()
    return model


@habit
def skipped_steps():
    """Only rank 1 has bad batches, one of them in a step with a round."""
    model = DistributedDataParallel(network())
    optimizer = sgd(model.parameters())
    for step, (x, y) in enumerate(batches([0]), 1):
        loss = cross_entropy(model(x), y)
        (loss * (torch.inf if dist.get_rank() and step in (6, 12) else 1)).backward()
        if nn.utils.clip_grad_norm_(model.parameters(), 0.5).isfinite():
            optimizer.step()
        (model if step < 10 else optimizer).zero_grad()
        dist.all_reduce(loss.detach())
    return model


@habit
def fused_optimizer_with_scaler():
    model, scaler = DistributedDataParallel(network()), torch.amp.GradScaler("cpu")
    optimizer = torch.optim.Adam(model.parameters(), 0.01, fused=True)
    for step, (x, y) in enumerate(batches([0]), 1):
        loss = cross_entropy(model(x), y) * (1e38 if dist.get_rank() and step == 12 else 1)
        scaler.scale(loss).backward()
        scaler.step(optimizer), scaler.update(), optimizer.zero_grad()
        dist.all_reduce(loss.detach())
    return model


@habit
def plateau_of_each_rank():
    model = DistributedDataParallel(network())
    optimizer = sgd(model.parameters())
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.9)
    for x, y in batches([0]):
        cross_entropy(model(x), y).backward()
        optimizer.step(), optimizer.zero_grad()
        with torch.no_grad():
            scheduler.step(cross_entropy(model(X[:8]), Y[:8]))
    return model


@habit
def own_collectives():
    model, rank = DistributedDataParallel(network()), dist.get_rank()
    optimizer = sgd(model.parameters())
    for step, (x, y) in enumerate(batches([0])):
        cross_entropy(model(x), y).backward()
        optimizer.step(), optimizer.zero_grad()
        dist.all_reduce(total := torch.full([10_000], step + rank))
        dist.all_gather_object(names := [None, None], f"{step} {rank}")
        dist.send(total, 1) if rank == 0 else dist.recv(total.zero_(), 0)
        assert (total == 2 * step + 1).all() and names == [f"{step} 0", f"{step} 1"]
    return model


if __name__ == "__main__":
    dist.init_process_group("gloo")
    states = {}
    for name in sys.argv[1:] or HABITS:
        print(f"== {name}", file=sys.stderr, flush=True)
        # Each new training collects garbage, which takes long after torch.compile.
        gc.collect(), gc.freeze()
        states[name] = copy.deepcopy(HABITS[name]().state_dict())
    states["untrained"] = network().state_dict()
    torch.save(states, f"states-{dist.get_rank()}.pt")
    dist.destroy_process_group()
