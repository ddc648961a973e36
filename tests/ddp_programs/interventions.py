"""Programs in which more than a plain optimizer changes the model; the arguments name some.

Each learns to repeat its input, of which each host sees only one half. So an error below 0.6 shows
that rank 0 has learned from the other host. Each rank saves the figures that its programs return.
"""

import copy
import os
import sys
from collections import deque

import torch
import torch.distributed as dist
from task import is_on_first_host
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import prune

PROGRAMS, DEVICE = {}, "cpu"
LEARNING_RATE = float(os.environ.get("LEARNING_RATE", "0.025"))


def program(function):
    PROGRAMS[function.__name__] = function
    return function


def adam(params):
    return torch.optim.Adam(params, LEARNING_RATE)


def prepared(net, optimizer, **options):
    """The model and the optimizer that the loop uses."""
    return DistributedDataParallel(net, **options), optimizer


class Run:
    def __init__(self, optimizer=adam, net=None, **options):
        self.net = (net or nn.Linear(16, 16, bias=False)).to(DEVICE)
        self.inner = optimizer([it for it in self.net.parameters() if it.requires_grad])
        self.model, self.optimizer = prepared(self.net, self.inner, **options)

    def loss(self):
        x = torch.randn(32, 16)
        x[:, slice(8, 16) if is_on_first_host() else slice(8)] = 0
        x = x.to(DEVICE)
        return (self.model(x) - x).square().mean()

    def train(self, steps, after=lambda step: None):
        for step in range(1, steps + 1):
            self.optimizer.zero_grad()
            (loss := self.loss()).backward()
            self.optimizer.step()
            with torch.no_grad():
                after(step)
        return loss.detach()

    def save(self):
        return copy.deepcopy([self.net.state_dict(), self.inner.state_dict()])

    def load(self, saved):
        self.net.load_state_dict(saved[0]), self.inner.load_state_dict(saved[1])

    @torch.no_grad()
    def figures(self, **others):
        """``error`` starts at about 1.3."""
        eye = torch.eye(16).to(DEVICE)
        return {"error": (self.net(eye) - eye).square().sum().item() / 16, **others}


def trained(optimizer=adam, steps=120, after=lambda run, step: None):
    (run := Run(optimizer)).train(steps, lambda step: after(run, step))
    return run.figures()


# The program writes the weights.


class Adapted(nn.Linear):
    def __init__(self):
        super().__init__(16, 16, bias=False)
        self.requires_grad_(False)
        self.down, self.up = nn.Parameter(torch.randn(8, 16) / 4), nn.Parameter(torch.zeros(16, 8))

    def forward(self, x):
        return super().forward(x) + x @ self.down.T @ self.up.T


@program
def relora():
    run = Run(lambda it: torch.optim.Adam(it, 0.01), net := Adapted())
    for cycle in range(5):
        run.train(50)
        net.weight.data += net.up.data @ net.down.data
        net.up.data.zero_()
        net.down.data.copy_(torch.randn(8, 16, generator=torch.Generator().manual_seed(cycle)) / 4)
        run.optimizer.state.clear()
    return run.figures()


@program
def checkpoint_after_spike():
    (run := Run()).train(69)
    saved, run.optimizer.param_groups[0]["lr"] = run.save(), 30.0
    run.train(4)
    run.load(saved)
    run.train(50)
    return run.figures()


@program
def search_for_rate():
    saved = (run := Run()).save()
    run.train(34, lambda step: run.optimizer.param_groups[0].update(lr=1e-4 * 1.6**step))
    run.load(saved)
    run.train(120)
    return run.figures()


@program
def shrink_and_perturb():
    def shrink(run, step):
        if step == 43:
            noise = torch.randn(16, 16, generator=torch.Generator().manual_seed(0))
            run.net.weight.mul_(0.4).add_(noise.to(DEVICE) / 10)

    return trained(steps=160, after=shrink)


@program
def lookahead_by_hand():
    run = Run()
    slow = run.net.weight.detach().clone()
    run.train(240, lambda step: step % 6 or run.net.weight.copy_(slow.lerp_(run.net.weight, 0.5)))
    return run.figures()


@program
def best_model_then_unfrozen():
    run = Run(net=nn.Linear(16, 16), find_unused_parameters=True)
    run.net.bias.requires_grad_(False)
    run.train(30)
    saved = run.save()
    run.train(19)
    run.load(saved)
    run.net.bias.requires_grad_(True)
    run.train(100)
    return run.figures()


# These writes are part of a step, or are undone before the next.


@program
def clamp_after_step():
    return trained(after=lambda run, step: run.net.weight.clamp_(-0.25, 0.9))


@program
def decay_by_hand():
    return trained(after=lambda run, step: run.net.weight.mul_(0.999))


@program
def normalized_columns():
    def normalize(step):
        run.net.weight.data /= run.net.weight.data.norm(dim=0)

    run = Run()
    normalize(0)
    run.train(200, normalize)
    return run.figures()


@program
def average_swapped_in_and_out():
    run = Run()
    weight, average = run.net.weight, run.net.weight.detach().clone()

    def evaluate(step):
        average.lerp_(weight, 0.1)
        if step % 7 == 0:
            own, weight.data = weight.data.clone(), average
            run.figures()
            weight.data = own

    run.train(120, evaluate)
    return run.figures()


@program
def sharpness_aware():
    weight = (run := Run()).net.weight
    for _ in range(120):
        run.loss().backward()
        weight.data += (ascent := 0.05 * weight.grad / weight.grad.norm())
        run.optimizer.zero_grad()
        run.loss().backward()
        weight.data -= ascent
        run.optimizer.step(), run.optimizer.zero_grad()
    return run.figures()


@program
def sharpness_aware_later():
    """After an odd number of plain steps, every round falls on discarded gradients."""
    weight = (run := Run()).net.weight
    run.train(5)
    for _ in range(120):
        run.optimizer.zero_grad()
        run.loss().backward()
        kept = weight.data.clone()
        weight.data += 0.05 * weight.grad / weight.grad.norm()
        run.optimizer.zero_grad()
        run.loss().backward()
        weight.data.copy_(kept)
        run.optimizer.step()
    return run.figures()


@program
def pruned_by_torch():
    """Its mask is a buffer."""
    run = Run(net=prune.identity(nn.Linear(16, 16, bias=False), "weight"))
    run.train(60)
    if dist.get_rank() == 0:
        run.net.weight_mask.tril_()
    run.train(60)
    return run.figures(masked=int((run.net.weight_mask == 0).sum()))


@program
def warm_restarts():
    run = Run(lambda it: torch.optim.SGD(it, 0.3, 0.9, nesterov=True))
    schedule = torch.optim.lr_scheduler.LambdaLR(run.optimizer, lambda step: 1 - step % 40 / 39)
    run.train(150, lambda step: schedule.step())
    return run.figures()


@program
def state_is_cleared():
    return trained(after=lambda run, step: step % 25 or run.optimizer.state.clear())


@program
def frozen_later():
    run = Run(net=nn.Linear(16, 16), find_unused_parameters=True)
    run.train(85)
    run.net.bias.requires_grad_(False)
    run.train(1)
    before = run.net.bias.tolist()
    run.train(60)
    return run.figures(bias=before, later=run.net.bias.tolist())


# NaN


def with_nan(run, is_affected):
    with run.net.weight.register_hook(lambda it: it * (torch.nan if is_affected else 1)):
        return run.train(3)


@program
def recovery_from_nan():
    saved = (run := Run()).save()
    with_nan(run, True)
    dist.all_reduce(loss := run.train(24))
    assert loss.isnan()
    run.load(saved)
    run.train(120)
    return run.figures()


@program
def nan_on_one_host():
    """DDP would end with NaN."""
    (run := Run()).train(10)
    with_nan(run, is_on_first_host())
    seen = []
    run.train(120, lambda step: seen.append(bool(run.net.weight.isnan().any())))
    return run.figures(has_seen_nan=any(seen))


@program
def skipped_second_step():
    run = Run()
    for step in range(1, 121):
        (run.loss() * (torch.inf if (dist.get_rank(), step) == (1, 2) else 1)).backward()
        if nn.utils.clip_grad_norm_(run.net.parameters(), 1).isfinite():
            run.optimizer.step()
        run.optimizer.zero_grad()
        if step < 16:
            dist.barrier()
    return run.figures()


# Optimizers


class Custom(torch.optim.Optimizer):
    def __init__(self, params):
        super().__init__(params, {"lr": None})

    def step(self):
        for param in self.param_groups[0]["params"]:
            self.update(param.data, param.grad, self.state[param])


class Plain(Custom):
    def update(self, weight, gradient, state):
        weight -= gradient
        self.param_groups[0]["count"] = self.param_groups[0].get("count", 0) + 1


class DualAveraging(Custom):
    """With momentum, as MADGRAD has it."""

    def update(self, weight, gradient, state):
        total = state.setdefault("total", torch.zeros_like(weight)).add_(gradient)
        weight.lerp_(state.setdefault("start", weight.clone()) - total, 0.1)


class WithMasters(Custom):
    def update(self, weight, gradient, state):
        weight.copy_(state.setdefault("wide", weight.double()).sub_(gradient))


class ByOwner(Custom):
    def update(self, weight, gradient, state):
        dist.broadcast(weight.sub_(gradient), 0)


class MastersInAttribute(torch.optim.Optimizer):
    """Another optimizer trains its copies."""

    def __init__(self, params):
        super().__init__(params, {})
        self.copies = [it.detach().clone() for it in self.param_groups[0]["params"]]
        self.inner = adam(self.copies)

    def step(self):
        for master, param in zip(self.copies, self.param_groups[0]["params"], strict=True):
            master.grad = param.grad
        self.inner.step()
        for master, param in zip(self.copies, self.param_groups[0]["params"], strict=True):
            param.data.copy_(master)


class Occasional(Plain):
    """Its code does not show that it communicates in every third step."""

    def step(self):
        super().step()
        if self.param_groups[0]["count"] % 3 == 0:
            share(self.param_groups[0]["params"][0].data)


def share(weight):
    dist.all_reduce(weight.div_(dist.get_world_size()))


class WithHistory(Custom):
    """Clips at the median of the past norms."""

    def __init__(self, params):
        super().__init__(params)
        self.norms = deque()

    def update(self, weight, gradient, state):
        self.norms.append(gradient.norm().item())
        weight -= gradient * min(1, torch.tensor([*self.norms]).median().item() / self.norms[-1])


class Clamping(torch.optim.Adam):
    def step(self):
        super().step()
        self.param_groups[0]["params"][0].data.clamp_(-0.1, 1)


@program
def optimizer_with_history():
    (run := Run(WithHistory)).train(120)
    return run.figures(norms=len(run.inner.norms))


@program
def optimizer_that_clamps():
    return trained(lambda params: Clamping(params, 0.02))


class Polyak(torch.optim.SGD):
    def step(self, loss):
        group = self.param_groups[0]
        group["lr"] = min(1.0, loss / group["params"][0].grad.square().sum().item())
        super().step()


@program
def optimizer_that_takes_the_loss():
    run = Run(Polyak)
    for _ in range(120):
        run.optimizer.zero_grad()
        (loss := run.loss()).backward()
        run.optimizer.step(loss.item())
    return run.figures()


@program
def masters_in_attribute():
    torch.manual_seed(0)
    net = nn.Linear(16, 16, bias=False)
    torch.manual_seed(dist.get_rank())
    (run := Run(MastersInAttribute, net)).train(160)
    return run.figures(weights=net.weight.tolist())


@program
def optimizer_that_communicates_sometimes():
    return trained(Occasional)


@program
def optimizer_without_rate():
    (run := Run(Plain)).train(120)
    return run.figures(count=run.optimizer.param_groups[0]["count"])


@program
def dual_averaging():
    return trained(DualAveraging)


@program
def master_weights():
    return trained(WithMasters)


@program
def optimizer_that_communicates():
    (run := Run(ByOwner)).train(120)
    return run.figures(weights=run.net.weight.tolist())


@program
def master_weights_later():
    (run := Run()).train(21)
    run.optimizer = WithMasters(run.net.parameters())
    run.train(60)
    return run.figures(weights=run.net.weight.tolist())


@program
def schedule_free():
    from schedulefree import AdamWScheduleFree

    (net := nn.Linear(16, 16, bias=False)).register_buffer("constant", torch.ones(3))
    run = Run(lambda it: AdamWScheduleFree(it, 0.05), net)
    for _ in range(4):
        run.optimizer.train(), run.train(50), run.optimizer.eval()
    return run.figures(z=run.optimizer.state[net.weight]["z"].tolist())


# What the optimizer leaves alone


@program
def codebook():
    (net := nn.Linear(16, 16, bias=False)).register_buffer("codes", torch.zeros(8))
    (run := Run(net=net)).train(10)
    drawn = net.codes.copy_(torch.randn(8)).tolist()
    run.train(110)
    return run.figures(drawn=drawn, codes=net.codes.tolist())


@program
def pruned_zeros():
    run, mask = Run(), torch.ones(16, 16).tril().to(DEVICE)
    run.net.weight.data *= mask
    run.net.weight.register_hook(lambda gradient: gradient * mask)
    run.train(120)
    return run.figures(masked=int((run.net.weight == 0).sum()))


@program
def rate_of_zero():
    (run := Run()).train(116)
    run.optimizer.param_groups[0]["lr"], before = 0.0, run.net.weight.tolist()
    run.train(30)
    return run.figures(has_moved=before != run.net.weight.tolist())


@program
def clamp_in_hook():
    run, least = Run(), []
    run.net.weight.data.clamp_(min=0)
    # accelerate's optimizer has no hooks.
    hooked = getattr(run.optimizer, "optimizer", run.optimizer)
    hooked.register_step_post_hook(lambda *_: run.net.weight.data.clamp_(min=0))
    run.train(120, lambda step: least.append(run.net.weight.min().item()))
    return run.figures(least=min(least))


# Patterns of public training code that change weights without the optimizer


@program
def textual_inversion():
    """Puts all rows back but the new ones, which here are those of the second half."""
    run = Run(lambda it: torch.optim.AdamW(it, 0.02, weight_decay=0.1))
    original = run.net.weight.data[:8].copy_(torch.eye(16)[:8]).clone()
    run.train(120, lambda step: run.net.weight[:8].copy_(original))
    return run.figures()


@program
def binary_connect():
    """Passes use rounded weights; the precise ones are swapped in for the step."""
    weight = (run := Run()).net.weight
    precise = weight.data.clone()
    for _ in range(160):
        weight.data = (4 * precise).round() / 4
        run.optimizer.zero_grad()
        run.loss().backward()
        weight.data.copy_(precise)
        run.optimizer.step()
        precise.copy_(weight.data.clamp_(-1, 1))
    return run.figures()


@program
def adversarial_weights():
    """AWP: after a warm-up, the step itself is taken on perturbed weights."""
    weight = (run := Run()).net.weight
    run.train(20)
    for _ in range(120):
        perturbation = 0.01 * weight.data.norm() * weight.grad / weight.grad.norm()
        weight.data += perturbation
        run.train(1)
        weight.data -= perturbation
    return run.figures()


@program
def adversarial_embedding():
    """FGM: adds the gradients of a second pass, and restores the weights in new memory."""
    weight = (run := Run()).net.weight
    for _ in range(120):
        run.optimizer.zero_grad()
        run.loss().backward()
        backup = weight.data.clone()
        weight.data += 0.1 * weight.grad / weight.grad.norm()
        run.loss().backward()
        weight.data = backup
        run.optimizer.step()
    return run.figures()


@program
def switch_to_average():
    """Continues from the moving average after every epoch."""
    weight = (run := Run()).net.weight
    average = weight.data.clone()

    def update(step):
        average.lerp_(weight, 0.1)
        if step % 50 == 0:
            weight.copy_(average)

    run.train(190, update)
    return run.figures()


@program
def gradual_pruning():
    """Multiplies by a mask after every step; every tenth step, that loses another diagonal."""
    run, distances = Run(), (torch.arange(16) - torch.arange(16)[:, None]).abs().to(DEVICE)
    run.train(160, lambda step: run.net.weight.mul_(distances < max(2, 16 - step // 10)))
    return run.figures()


@program
def lottery_ticket():
    """Prunes the smaller half by each rank's own weights, and rewinds the rest to the start."""
    weight = (run := Run()).net.weight
    first = weight.data.clone()
    run.train(101)
    mask = weight.abs() > weight.abs().median()
    weight.data = first * mask
    run.train(120, lambda step: weight.mul_(mask))
    return run.figures()


@program
def reptile():
    """Keeps only a part of what each task has learned."""
    weight = (run := Run()).net.weight
    for _ in range(20):
        before = weight.data.clone()
        run.train(12)
        weight.data = before.lerp(weight.data, 0.5)
    return run.figures()


@program
def soft_threshold():
    """The proximal step of an L1 penalty."""

    def shrink(run, step):
        run.net.weight.copy_(nn.functional.softshrink(run.net.weight, 0.001))

    return trained(steps=160, after=shrink)


@program
def trust_region():
    """Limits every step to a radius around the weights before it, which cuts a round short."""
    weight = (run := Run()).net.weight
    for _ in range(240):
        before = weight.data.clone()
        run.train(1)
        change = weight.data - before
        weight.data = before + change * (0.05 / change.norm()).clamp(max=1)
    return run.figures()


class Lookahead(torch.optim.Adam):
    """Returns half of the way to its slow weights in every sixth step, as Ranger does."""

    def step(self):
        super().step()
        (param,) = self.param_groups[0]["params"]
        slow = self.state[param].setdefault("slow", param.data.clone())
        if self.state[param]["step"] % 6 == 0:
            param.data.copy_(slow.lerp_(param.data, 0.5))


@program
def lookahead_in_optimizer():
    return trained(lambda params: Lookahead(params, 0.02), steps=240)


def run_all(names):
    found = {}
    for name in names:
        print(f"== {name}", file=sys.stderr, flush=True)
        torch.manual_seed(dist.get_rank())
        found[name] = PROGRAMS[name]()
    return found


if __name__ == "__main__":
    dist.init_process_group("gloo")
    torch.save(run_all(sys.argv[1:] or PROGRAMS), f"figures-{dist.get_rank()}.pt")
    dist.barrier()
