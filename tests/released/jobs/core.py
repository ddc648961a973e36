"""Programs with numpy."""

import logging
import subprocess
import sys

import numpy as np

import localsgd
from localsgd import Arena, optim, world


def _start(inner=optim.SGD):
    params = Arena({"w": np.zeros(3), "b": np.ones(2)}, world())
    return params, inner(params, lr=0.125)


def _train(params, training, steps=7):
    for step in range(steps):
        params.grad.flat[:] = params.flat - np.arange(5) * (world().rank + step % 3)
        training.step()
    own = params.flat.tolist()
    training.flush()
    return [own, params.flat.tolist()]


def post_local_sgd():
    params, inner = _start()
    averager = localsgd.PeriodicModelAverager(3, 2)
    return _train(params, localsgd.PostLocalSGDOptimizer(inner, averager))


def local_sgd_with_adam():
    params, inner = _start(optim.AdamW)
    return _train(params, localsgd.LocalSGD(inner, 3))


def diloco():
    params, inner = _start()
    return _train(params, localsgd.DiLoCo(inner, 3), steps=6)


def samples_of_each_worker():
    return [batch.tolist() for batch in localsgd.ShardSampler(8, 2, seed=0, shuffle=False)]


def a_child_process_is_no_rank():
    code = "import localsgd; print(localsgd.world().size)"
    return subprocess.check_output([sys.executable, "-c", code], text=True, timeout=100)


def a_printed_line_repeats_its_run():
    line = (
        "AutoSGD(optimizer, settings={2: dict(bits=8), 4: dict(period=4, bits=2, fragments=2, "
        "delay=1, outer_momentum=0.75, lr_factor=0.45, beta1=0.5)})"
    )
    params, inner = _start(optim.AdamW)
    training = eval(line, {"AutoSGD": localsgd.AutoSGD, "optimizer": inner})
    return [_train(params, training, 14), training.line, training.setting.in_words]


def autosgd_prints_the_line_of_its_choice():
    """What it chooses may change, but not that the last line of the message is code."""
    messages, handler = [], logging.Handler()
    handler.emit = lambda record: messages.append(record.getMessage())
    logging.getLogger("localsgd").addHandler(handler)
    params, inner = _start()
    training = localsgd.AutoSGD(inner)
    for _ in range(10_000):
        _train(params, training, 10)
        if any("To repeat" in it for own in world().collect(messages) for it in own):
            break
    logging.getLogger("localsgd").removeHandler(handler)
    return training.line in [message.splitlines()[-1].strip() for message in messages]


def gradients_in_8_bits():
    values = np.float32([1e-4, -0.3, 7.0, 100.0]) * (1 + world().rank)
    world(hosts="1+1").allreduce(values, "mean", codec=localsgd.codecs.E5M2())
    return values.tolist()


def one_site_trains_on_each_sample_once():
    _, inner = _start()
    seen = []
    with localsgd.SharedDiLoCo(inner, localsgd.sites.Folder("run"), 2) as training:
        for indices in training.batches(16, 2, shuffle=False):
            seen += indices.tolist()
            training.step()
    return sorted(index for own in world().collect(seen) for index in own)
