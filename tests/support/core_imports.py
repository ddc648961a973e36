"""Trains with the core in a new process, and looks at what that has imported."""

import sys

from support.watchdog import run_program

LAYERS = {
    *("tuning", "telemetry", "simulate", "checkpoint", "gossip"),
    *("sites", "decoupled", "frameworks", "wrap"),
}
PROGRAM = """
import sys
import numpy as np
from localsgd import Arena, optim, run_threads
from {package} import HierarchicalModelAverager, PeriodicModelAverager, PostLocalSGDOptimizer
{setup}

def work(comm):
    for averager in PeriodicModelAverager(2), HierarchicalModelAverager({{2: 1, 4: 2}}):
        optimizer = PostLocalSGDOptimizer({optimizer}, averager)
        for _ in range(5):
            optimizer.step()
        optimizer.load_state_dict(optimizer.state_dict())
        optimizer.flush()

{optimizer}
run_threads(2, work, hosts="1+1")
# The former names in old pickles have modules without a file.
ours = [module for name, module in sys.modules.items() if name.startswith("localsgd.")]
print(*(module.__name__ for module in ours if "__file__" in vars(module)))
"""


def require_only_the_core(package, optimizer, setup=""):
    program = PROGRAM.format(package=package, optimizer=optimizer, setup=setup)
    ended = run_program([sys.executable, "-c", program])
    modules = ended.stdout.split()
    assert "localsgd.core" in modules, ended.stderr
    layers = [name for name in modules if LAYERS & set(name.split("."))]
    assert not layers, layers
