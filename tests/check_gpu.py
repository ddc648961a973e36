"""Runs the tests of ``devices/`` on this machine's accelerators, times steps, and tries ``wrap``.

    python tests/check_gpu.py [--device cuda] [-- OPTIONS OF PYTEST]

Tests of a backend such as NCCL need as many devices as they have ranks, and are skipped otherwise.
Ends with 0 if all is right, with 1 if something is not, and with 77 if there is no accelerator.
``--device sim`` tries this command on the simulated device, which says nothing about hardware.
"""

from __future__ import annotations

import argparse
import os
import platform
import runpy
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from hashlib import sha256
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter

import torch
from torch import nn

import localsgd
import localsgd.torch as ours
import simulated_device
from localsgd.comm.codecs.levels import Levels
from localsgd.torch.device import link_for
from localsgd.torch.device.side_stream import using
from localsgd.torch.gradients.device_codec import Operations, device_codec, prepare_kernels
from support.wrapped_jobs import PROGRAMS, SLOW_LINK, WRAP, assert_like_ddp, environment, results_in

NO_GPU = 77
HERE = Path(__file__).resolve().parent
LAYERS, PERIOD, PERIODS = 4, 16, 3
METHODS = {
    "LocalSGD": ours.LocalSGD,
    "DiLoCo": ours.DiLoCo,
    "DiLoCo, outer_on_device": partial(ours.DiLoCo, outer_on_device=True),
    "StreamingDiLoCo": ours.StreamingDiLoCo,
}


def network(width, device):
    torch.manual_seed(0)
    layers = [layer for _ in range(LAYERS) for layer in (nn.Linear(width, width), nn.ReLU())]
    return nn.Sequential(*layers).to(device)


def timed_steps(model, optimizer, inputs):
    """The seconds of each step after the first period, and whether a round ended in it."""

    def rounds():
        return optimizer.averager.rounds if hasattr(optimizer, "averager") else 0

    found = []
    for _ in range((1 + PERIODS) * PERIOD):
        before, start = rounds(), perf_counter()
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
        # Not the whole device: copies on the side stream may continue.
        torch.accelerator.current_stream().synchronize()
        found.append((perf_counter() - start, rounds() > before))
    return found[PERIOD:]


def line(name, steps):
    """The medians of steps without and with a round, and the mean of all."""
    cells = []
    for wanted in (False, True):
        seconds = [taken for taken, has_round in steps if has_round == wanted]
        cells.append(f"{1e3 * median(seconds):.2f}" if seconds else "")
    cells.append(f"{1e3 * sum(taken for taken, _ in steps) / len(steps):.2f}")
    return f"{name:<26}" + "".join(f"{cell:>18}" for cell in cells)


def codec_lines(width, device):
    """For both codecs: the rate with two hosts, and the time that they add to a backward pass."""
    model = network(width, device)
    inputs = torch.randn(2 * width, width, device=device)
    # As many values as the model has, in tiles of a piece's size.
    tiles = torch.randn(4 * LAYERS, width // 4, width, device=device)
    stream = torch.Stream(device, priority=-1)

    def compress(way, codec):
        torch.accelerator.set_device_index(device.index)
        with using(stream):
            for tile in tiles:
                records = tile.new_zeros(codec.record_bytes(*tile.shape), dtype=torch.uint8)
                way.encode(codec, [tile], records)
                # The exchange waits for each message.
                stream.synchronize()
                way.decode_sum(codec, records.expand(2, -1), {0: 0.5, 1: 0.5}, [tile])

    def median_s(background, *, with_pass):
        seconds = []
        with ThreadPoolExecutor(1) as thread:
            for _ in range(5):
                loss = model(inputs).square().mean()
                torch.accelerator.synchronize(device)
                start = perf_counter()
                running = thread.submit(background)
                if with_pass:
                    loss.backward()
                running.result()
                torch.accelerator.synchronize(device)
                seconds.append(perf_counter() - start)
        return median(seconds)

    pass_s = median_s(lambda: None, with_pass=True)
    yield f"codec of gradients, beside a backward pass of {1e3 * pass_s:.1f} ms:"
    for codec in Levels(4), Levels(2):
        prepare_kernels(codec, model.parameters())
        ways = {"torch": Operations(), "Triton": device_codec(codec, tiles)}
        for name, way in ways.items():
            label = f"{codec.bits} bits with {name}"
            if name == "Triton" and isinstance(way, Operations):
                yield f"{label}: not in use"
                continue
            work = partial(compress, way, codec)
            rate = tiles.numel() / median_s(work, with_pass=False)
            added_s = median_s(work, with_pass=True) - pass_s
            yield f"{label}: {rate / 1e9:.3g} billion values/s, adds {1e3 * added_s:.1f} ms"


def time_methods(width):
    """What each rank of the timed job does; it fails if the workers differ after a flush."""
    comm, device = ours.world(), ours.local_device()
    inputs = torch.full((256, width), 1.0 + comm.rank, device=device)
    route = "through the host" if link_for(comm, [inputs]) is None else "between the devices"
    megabytes = 4 * LAYERS * width * (width + 1) / 1e6
    lines = [
        f"{comm.size} workers, {megabytes:.1f} MB of parameters, period {PERIOD}; means go {route}",
        f"{'ms per step':<26}{'without a round':>18}{'with a round':>18}{'on average':>18}",
    ]
    for name, method in {"no averaging": None, **METHODS}.items():
        model = network(width, device)
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
        if method is not None:
            optimizer = method(optimizer, PERIOD)
        lines.append(line(name, timed_steps(model, optimizer, inputs)))
        if method is not None:
            optimizer.flush()
            values = b"".join(it.detach().cpu().numpy().tobytes() for it in model.parameters())
            comm.agree(sha256(values).hexdigest(), f"the parameters after {name}")
    if comm.rank == 0:
        print(*lines, *codec_lines(width, device), sep="\n")


def wrap_is_like_ddp(kind):
    """Runs a script with DDP, and under ``wrap`` with synchronous and with local steps."""
    script = [HERE / "check_gpu.py", "--device", kind, "--as-script"]

    def result(*prefix, **variables):
        variables = environment(**variables)
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2"]
        torchrun += ["--master-addr", "127.0.0.1", "--master-port", variables["MASTER_PORT"]]
        with TemporaryDirectory() as folder:
            options = {"cwd": folder, "env": variables, "stderr": subprocess.PIPE, "text": True}
            ended = subprocess.run([*prefix, *torchrun, *script], **options)
            print(ended.stderr, end="", file=sys.stderr)
            ended.check_returncode()
            return results_in(folder, ended.stderr)

    try:
        assert_like_ddp(
            result(),
            result(*WRAP, "--settings", "{}"),
            result(*WRAP, "--debug", "--local-steps", **SLOW_LINK),
        )
    except (AssertionError, subprocess.CalledProcessError):
        traceback.print_exc()
        return False
    return True


def description(kind):
    if kind == simulated_device.NAME:
        return "the simulated device, not real hardware: its times mean nothing"
    name = getattr(torch.get_device_module(kind), "get_device_name", lambda _: kind)(0)
    return f"{torch.accelerator.device_count()} x {name}"


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--device", help="the type of the devices; by default torch's accelerator")
    parser.add_argument("--as-rank", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--as-script", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("options", nargs="*", help="options of pytest, after --")
    asked = parser.parse_args()
    is_simulated = asked.device == simulated_device.NAME
    if is_simulated:
        simulated_device.install()
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is None or asked.device not in (None, accelerator.type):
        print("no GPU here: nothing was checked")
        return NO_GPU
    if asked.as_rank:
        time_methods(32 if is_simulated else 4096)
        return 0
    if asked.as_script:
        sys.path.insert(0, str(PROGRAMS))
        runpy.run_path(str(PROGRAMS / "on_devices.py"))
        return 0
    kind = accelerator.type
    run = partial(subprocess.run, cwd=HERE.parent, env={**os.environ, "LOCALSGD_TEST_DEVICE": kind})
    folders = "tests/devices", "tests/tuning/devices", "tests/wrap/devices"
    tests = run([sys.executable, "-m", "pytest", "-q", *folders, *asked.options])
    wrap_works = wrap_is_like_ddp(kind)
    print("\nFor a report, paste the lines from here on.")
    print(
        "localsgd", localsgd.__version__, "Python", platform.python_version(), platform.platform()
    )
    print(f"torch {torch.__version__} on {description(kind)}", flush=True)
    launch = [sys.executable, "-m", "localsgd.cli", "run", "-n", "2", "--", sys.executable]
    job = run([*launch, str(HERE / "check_gpu.py"), "--device", kind, "--as-rank"])
    passed = {"tests": not tests.returncode, "timed job": not job.returncode, "wrap": wrap_works}
    for name, has_passed in passed.items():
        print(f"{name}: {'passed' if has_passed else 'FAILED'}")
    return int(not all(passed.values()))


if __name__ == "__main__":
    sys.exit(main())
