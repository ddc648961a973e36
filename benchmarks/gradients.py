"""How much of a real step is computing, with gradients in 4 and 2 bits. Needs root.

distilgpt2 trains under ``wrap`` on two testbed hosts. Steps without communication take turns with
ordinary ones, since the speed of a machine drifts. The rate is 0, so that the hosts stay equal.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from huggingface_hub import hf_hub_download

from benchmarks.readme import publish
from benchmarks.report import Goal, Report
from benchmarks.two_hosts import WRAP, Link, launch

_MODEL = "distilbert/distilgpt2"
# By bits: the link, and the goal in percent.
_ROWS = {4: (Link(1000), 90), 2: (Link(200), 85)}
# Until DDP has its final buckets.
_FIRST_STEPS = 3


def train(pairs: int, result: Path) -> None:
    """Saves each step's seconds: elapsed, and processor time of this thread and of the others."""
    import torch
    import torch.distributed as dist
    from transformers import AutoModelForCausalLM

    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    model: torch.nn.Module = AutoModelForCausalLM.from_pretrained(_MODEL, dtype=torch.float32)
    ddp = torch.nn.parallel.DistributedDataParallel(model.train())
    optimizer = torch.optim.AdamW(model.parameters(), 0.0, fused=True)
    steps = []
    for communicates in [True] * _FIRST_STEPS + [False, True] * pairs:
        tokens = torch.randint(5000, (2, 128))
        before = _clocks()
        with nullcontext() if communicates else ddp.no_sync():
            ddp(tokens, labels=tokens).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        dist.barrier()
        steps.append([end - begin for begin, end in zip(before, _clocks(), strict=True)])
    if dist.get_rank() == 0:
        result.write_text(json.dumps(steps[_FIRST_STEPS:]))


def _clocks() -> tuple[float, float, float]:
    return time.perf_counter(), time.thread_time(), time.process_time() - time.thread_time()


def measure(report: Report, bits: int, pairs: int) -> None:
    link, goal = _ROWS[bits]
    with TemporaryDirectory() as folder:
        result = Path(folder, f"{bits} bits.json")
        command = [*WRAP, "--settings", f"{{0: dict(bits={bits})}}", sys.executable]
        command += ["-m", "benchmarks.gradients", "--pairs", str(pairs), "--result", str(result)]
        steps, _ = launch(command, link, result)
    turns = [*zip(steps[::2], steps[1::2], strict=True)]
    share = 100 * median(bare[0] / step[0] for bare, step in turns)
    added = [median(step[clock] - bare[clock] for bare, step in turns) for clock in range(3)]
    seconds = [median(bare[0] for bare, _ in turns), *added]
    report.rows.append([str(bits), str(link), f"{share:.1f} %", *(f"{s:.2f} s" for s in seconds)])
    report.goals.append(Goal("computing", f"{bits} bits, {link}", share, goal, True, "%"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bits", nargs="+", type=int, choices=_ROWS, default=[*_ROWS])
    parser.add_argument("--pairs", type=int, default=15, help="of steps, for each row")
    parser.add_argument("--result", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.result:
        train(arguments.pairs, arguments.result)
        return
    # The hosts reach only each other.
    for name in ("config.json", "model.safetensors"):
        hf_hub_download(_MODEL, name)
    report = Report("gradients", "Medians over pairs of steps.", command="make bench-gradients")
    report.columns = ["bits", "link", "computes for", "step without communication", "added"]
    report.columns += ["processor, training thread", "processor, other threads"]
    for bits in arguments.bits:
        measure(report, bits, arguments.pairs)
    publish([report])


if __name__ == "__main__":
    main()
