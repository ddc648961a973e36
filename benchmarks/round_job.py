"""The job of ``round_cost.py``; it imports nothing of the benchmarks, so that old releases run it.

Arguments: the number of parameters, the number of periods, torch's optimizer, the setting as JSON.
"""

from __future__ import annotations

import json
import resource
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from localsgd.torch import AutoSGD, world

_TENSORS = 20
# Enough for every fragment to use compiled loops.
_WARM_UP_VALUES = 1_200_000


def main(count: int, periods: int, kind: str, setting: dict[str, Any]) -> None:
    comm, stepping_s = world(), [0.0]

    def timed(step: Callable[[], object]) -> Callable[[], None]:
        # Processor time, so that a thread which takes the core from a step counts as added.
        def run() -> None:
            begin = time.thread_time()
            step()
            stepping_s[0] += time.thread_time() - begin

        return run

    def median_s(action: Callable[[], object], times: int = setting["period"]) -> float:
        found = []
        for _ in range(1 + periods):
            comm.barrier()
            begin, stepping_s[0] = time.perf_counter(), 0.0
            for _ in range(times):
                action()
            found.append(time.perf_counter() - begin - stepping_s[0])
        return float(np.median(found[1:]))

    def made(values: int) -> tuple[torch.nn.ParameterList, torch.optim.Optimizer]:
        model = torch.nn.ParameterList(torch.randn(values // _TENSORS) for _ in range(_TENSORS))
        for parameter in model:
            parameter.grad = torch.randn_like(parameter)
        return model, getattr(torch.optim, kind)(model.parameters(), fused=True)

    model, inner = made(count)
    if count > _WARM_UP_VALUES:
        small, of_small = made(_WARM_UP_VALUES)
        with AutoSGD(of_small, model=small, settings={0: setting}) as optimizer:
            for _ in range(2 * setting["period"]):
                optimizer.step()
    inner.step()
    vars(inner)["step"], before = timed(inner.step), _peak_bytes()
    optimizer = AutoSGD(inner, model=model, settings={0: setting})
    added_s = median_s(optimizer.step)
    models = (_peak_bytes() - before) / (4 * count)
    optimizer.close()
    copy_s = median_s(lambda: [it.grad.copy_(it.detach()) for it in model], 1)
    if comm.rank == 0:
        print(json.dumps({"added_s": added_s, "models": models, "copy_s": copy_s}), flush=True)


def _peak_bytes() -> int:
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], json.loads(sys.argv[4]))
