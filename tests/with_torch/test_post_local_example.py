"""The example of post-local SGD trains as it does with torch's own classes, and resumes."""

import re
import shutil

import pytest
import torch
from safetensors.torch import load_file

from localsgd.cli.folders import export_model
from support.forked import run_job
from support.pages import ROOT

pytestmark = pytest.mark.long

EXAMPLE = (ROOT / "examples/post_local_ddp.py").read_text()
SAVE_LAST = 'torch.save(net.state_dict(), f"last-{rank}.pt")\n'
PRINT_GRADIENTS = "print('averages', averager.rule.rounds.gradient_traffic.calls)\n"
IMPORTS_OF_TORCH = """
from collections import OrderedDict
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import *
from torch.distributed.algorithms.model_averaging.hierarchical_model_averager import *
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.distributed.optim import PostLocalSGDOptimizer
from localsgd.torch import Checkpoints, ShardSampler, every
"""


def run(folder, program):
    """The validation losses, and the last model of each rank."""
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(program + SAVE_LAST)
    output = run_job([str(folder / "train.py")], "2+2", cwd=folder)
    losses = [float(loss) for loss in re.findall(r"validation loss (\S+)", output)]
    return losses, [torch.load(folder / f"last-{rank}.pt") for rank in range(4)]


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("example")
    return folder, *run(folder, EXAMPLE)


def test_all_ranks_end_with_one_model_and_the_best_is_saved(trained):
    folder, losses, models = trained
    assert len(losses) == 4 and losses[-1] == min(losses) < 0.2
    for model in [*models[1:], torch.load(folder / "best.pt")]:
        torch.testing.assert_close(model, models[0], rtol=0, atol=0)


def test_it_ends_with_the_parameters_of_torchs_classes(trained, tmp_path):
    program = re.sub(r"from localsgd.torch import \(.*?\)", IMPORTS_OF_TORCH, EXAMPLE, flags=re.S)
    program = program.replace("optimizer.flush()", "average_parameters(model.parameters(), None)")
    program = program.replace('{2: "host", 8: "world"}', "OrderedDict({2: 2, 8: 4})")
    _, (expected, *_) = run(tmp_path, program)
    names = [name for name in expected if name.endswith(("weight", "bias"))]
    for name in names:
        # The means are summed in another order.
        torch.testing.assert_close(trained[2][0][name], expected[name], rtol=0, atol=1e-4)
    assert len(names) == 5


def test_it_resumes_within_an_epoch_bit_for_bit(trained, tmp_path):
    _, losses, models = trained
    run(tmp_path, EXAMPLE.replace("every(50))", "every(50), keep=3)"))
    for step in (100, 128):
        shutil.rmtree(tmp_path / f"checkpoints/step-000000{step}")
    later_losses, resumed = run(tmp_path, EXAMPLE)
    assert later_losses == losses[1:]
    torch.testing.assert_close(resumed[0], models[0], rtol=0, atol=0)


def test_the_hooks_averages_count_for_the_training(tmp_path):
    (tmp_path / "train.py").write_text(EXAMPLE + PRINT_GRADIENTS)
    output = run_job([str(tmp_path / "train.py")], "1+1", cwd=tmp_path)
    # DDP has one bucket, which the hook averages in each step of the warm-up.
    assert "averages 20" in output


def test_plain_torch_loads_the_trained_model_from_the_export(trained, tmp_path):
    folder, _, (model, *_) = trained
    export_model(folder / "checkpoints", tmp_path / "model.safetensors")
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), model, rtol=0, atol=0)
