"""Programs with ``AutoSGD`` in PyTorch, on two hosts.

Their gradients need no matrix products, so that rounding to a bit gives the same on any processor.
"""

import warnings
from contextlib import nullcontext
from functools import partial

import torch
from torch import nn

from localsgd import world
from localsgd.torch import AutoSGD

_comm = world(hosts="1+1")
_ROUNDS = "period=4, bits=1, fragments=2, delay=1, outer_momentum=0.646, lr_factor=0.529"
# Lines as AutoSGD prints them for each kind of optimizer; together they have every key.
_ADAM = (
    f"{{0: dict({_ROUNDS}, beta1=0.5, direct=True, outer_ramp=3, beta2_root=2, decay_factor=0.707, "
    "moment_period=6, short_flush=True, buffer_period=8, lr_recovery=0.25)}"
)
_SGD = (
    f"{{2: dict(bits=8), 4: dict({_ROUNDS}, direct=True, outer_ramp=3, cautious=True, "
    "short_flush=True, lr_recovery=0.25, sgd_momentum=0.5)}"
)
_LOCAL = "{0: dict(period=4, outer_momentum=0.5, lr_factor=0.5)}"


class _Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.w, self.b = nn.Parameter(torch.zeros(2, 3)), nn.Parameter(torch.ones(2))
        self.register_buffer("seen", torch.zeros(1))

    def forward(self, step):
        self.seen += self.training * (1 + _comm.rank)
        target = torch.arange(8.0) * (0.37 * _comm.rank + step % 3) - 2.1
        return (torch.cat([self.w.flatten(), self.b]) - target).square().sum()


def _start(settings, kind=torch.optim.SGD, **numbers):
    model = _Model()
    optimizer = kind(model.parameters(), **numbers)
    names = {"AutoSGD": partial(AutoSGD, comm=_comm), "model": model, "optimizer": optimizer}
    return model, eval(f"AutoSGD(optimizer, model=model, settings={settings})", names)


def _plain(model, optimizer, step):
    optimizer.zero_grad()
    model(step).backward()
    optimizer.step()


def _values(model):
    return torch.cat([it.flatten() for it in model.state_dict().values()]).tolist()


def _train(model, optimizer, loop=_plain, steps=14):
    for step in range(steps):
        for group in optimizer.param_groups:
            group["lr"] = 0.125 * (1 - step / 16)
        loop(model, optimizer, step)
    return [_values(model), optimizer.steps, optimizer.line, optimizer.setting.in_words]


def _on_both_links(loop):
    return [_train(*_start(settings), loop) for settings in ("{}", _LOCAL)]


def a_line_for_adam():
    return _train(*_start(_ADAM, torch.optim.AdamW))


def a_line_for_sgd():
    return _train(*_start(_SGD, momentum=0.9))


def a_line_for_another_optimizer():
    return _train(*_start(_SGD, torch.optim.Rprop))


def a_short_flush_at_the_end():
    model, optimizer = _start(_ADAM, torch.optim.AdamW)
    _train(model, optimizer)
    optimizer.flush()
    return _values(model)


def accumulation_and_clipping():
    def loop(model, optimizer, step):
        for part in range(2):
            with nullcontext() if part else optimizer.no_sync():
                model(step + part).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 5.0)
        optimizer.step()
        optimizer.zero_grad()

    return _on_both_links(loop)


def a_pass_in_eval_mode_on_one_rank():
    def loop(model, optimizer, step):
        if _comm.rank == 0 and step % 3:
            model.eval()(step).backward()
            model.train()
        _comm.barrier()
        _plain(model, optimizer, step)

    return _on_both_links(loop)


def one_rank_calls_skip_step():
    def loop(model, optimizer, step):
        optimizer.zero_grad()
        with optimizer.no_sync():
            model(step).backward()
        optimizer.skip_step() if (_comm.rank, step) == (1, 5) else optimizer.step()

    return _on_both_links(loop)


def one_rank_discards_its_gradients():
    def loop(model, optimizer, step):
        optimizer.zero_grad()
        model(step).backward()
        if (_comm.rank, step) not in ((1, 5), (0, 9)):
            optimizer.step()
        _comm.collect(step)

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return _train(*_start(_LOCAL), loop)
