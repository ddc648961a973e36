"""Synchronous steps give the weights of one process that steps on the weighted mean gradient.

``wrap`` gives those of DDP. A cell is a model of the zoo, an interface, a layout of hosts, and
equal or unequal batches.
"""

import json
import random
from functools import cache, partial
from itertools import product

import pytest
import torch

from localsgd.torch import AutoSGD, DiLoCo
from localsgd.torch.distributed.versions import SHARDING_TORCH
from support.marked import needs_torch
from support.model_zoo import MODELS, build, mesh_of_job, ranks_per_worker
from support.torch_ranks import run_ranks
from support.wrapped_jobs import SYNCHRONOUS, Job, run_forked
from support.zoo_program import METHODS
from support.zoo_reference import one_process

pytestmark = needs_torch(SHARDING_TORCH)

INTERFACES = ["hook", "stage", "AutoSGD", "attach", "wrap", *METHODS]
LAYOUTS = ["1+1", "2", "2+1", "2+2"]
SEED = 0


def batch_sizes(name, layout, are_equal):
    """The ranks of a sharded worker have equal batches, since FSDP2 does not weigh them."""
    count = sum(map(int, layout.split("+")))
    alike = ranks_per_worker(count, name)
    return tuple(8 if are_equal else 4 + 5 * (rank // alike) for rank in range(count))


def is_possible(name, interface):
    """DDP cannot wrap a sharded model, and accelerate shards only models on GPUs."""
    if (name, interface) == ("shared_memory", "attach"):
        # Also without localsgd, accelerate's move to "cpu:0" gives each parameter its own memory.
        return False
    return not (MODELS[name].is_sharded and interface in ("hook", "attach"))


def run_cells(folder, layout, cells, *, wrapped=False):
    """For each cell, the results of all ranks."""
    if not cells:
        return []
    variables = {"LOCALSGD_HOSTS": layout, **(SYNCHRONOUS if wrapped else {})}
    job = Job(["../support/zoo_program.py", json.dumps(cells)], folder, variables, layout)
    run_forked([job], wrapped=wrapped)
    of_ranks = [job.result(f"results-{rank}.pt") for rank in range(len(job.codes))]
    return [*zip(*of_ranks, strict=True)]


@cache
def reference(name, sizes, has_ddp):
    """DDP does not weigh ranks, and gives them rank 0's statistics before each pass."""
    weights = [1] * len(sizes) if has_ddp else sizes
    return one_process(name, sizes, weights, copies_statistics=has_ddp)


def fault_of(found, expected, tolerance):
    try:
        torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance)
    except AssertionError as error:
        return " ".join(str(error).split())
    return None


def check(folder, layout, draws):
    cells = [(name, way, batch_sizes(name, layout, equal)) for name, way, equal in draws]
    own = [cell for cell in cells if cell[1] != "wrap"]
    of_ddp = [(name, "DDP", sizes) for name, way, sizes in cells if way == "wrap"]
    faults = {}
    for cell, results in zip(own, run_cells(folder / "own", layout, own), strict=True):
        name, interface, sizes = cell
        params, buffers = reference(name, sizes, interface == "hook")
        expected = {"stepped": params, "flushed": params, "buffers": buffers}
        # Sums in another order round differently in each of the steps.
        faults[cell] = fault_of(results[0], expected, 2e-5)
        faults[cell] = faults[cell] or fault_of(results, [results[0]] * len(results), 0)
    plain = run_cells(folder / "plain", layout, of_ddp)
    wrapped = run_cells(folder / "wrapped", layout, of_ddp, wrapped=True)
    for cell, found, expected in zip(of_ddp, wrapped, plain, strict=True):
        faults[cell] = fault_of(found, expected, 0)
    if lines := [f"{cell}: {fault}" for cell, fault in faults.items() if fault]:
        pytest.fail("\n".join(lines), pytrace=False)


def sample(layout):
    """Each model with a drawn interface, and with ``AutoSGD`` in one of the layouts."""
    generator = random.Random(f"{SEED} {layout}")
    # The environment of the quick tests has no trainers.
    interfaces = [interface for interface in INTERFACES if interface != "attach"]
    for name in MODELS:
        possible = [interface for interface in interfaces if is_possible(name, interface)]
        interface = "AutoSGD" if layout == "2+2" else generator.choice(possible)
        yield name, interface, generator.random() < 0.5


@pytest.mark.main
@pytest.mark.parametrize("layout", ["2+1", "2+2"])
def test_a_sample_of_cells_equals_one_process(layout, tmp_path):
    check(tmp_path, layout, sample(layout))


@pytest.mark.parametrize("method", [AutoSGD, partial(DiLoCo, period=4)])
def test_a_plain_parameter_outside_of_several_shards_is_refused(method):
    def body(rank):
        trainee = build("fsdp2_and_outside", mesh=mesh_of_job("fsdp2")["shard"])
        with pytest.raises(ValueError, match="must be sharded like the others"):
            method(trainee.optimizer, model=trainee.model)

    run_ranks(4, body)


@pytest.mark.long
@pytest.mark.parametrize(("interface", "layout"), [*product(INTERFACES, LAYOUTS)])
def test_every_cell_equals_one_process(interface, layout, tmp_path):
    if interface == "attach":
        pytest.importorskip("accelerate")
    names = [name for name in MODELS if is_possible(name, interface)]
    check(tmp_path, layout, product(names, [interface], [True, False]))
