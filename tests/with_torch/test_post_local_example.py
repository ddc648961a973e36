"""The example of post-local SGD trains as it does with torch's own classes."""

import re

import pytest
import torch

from support.forked import run_job
from support.pages import ROOT

IMPORTS_OF_TORCH = """
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import *
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.distributed.optim import PostLocalSGDOptimizer
"""


@pytest.mark.long
def test_it_ends_with_the_model_of_torchs_classes(tmp_path):
    ours = (ROOT / "examples/post_local_ddp.py").read_text()
    reference = re.sub(r"from localsgd.torch import \(.*?\)", IMPORTS_OF_TORCH, ours, flags=re.S)
    reference = reference.replace(
        "optimizer.flush()", "average_parameters(model.parameters(), None)"
    )
    assert "import localsgd" not in reference and "from localsgd" not in reference
    models = []
    for program in (ours, reference):
        (tmp_path / "train.py").write_text(program)
        output = run_job([str(tmp_path / "train.py")], "2+2", cwd=tmp_path)
        assert float(re.search(r"epoch 3: accuracy (.*)%", output)[1]) > 90
        models.append(torch.load(tmp_path / "model.pt"))
    # The means are summed in another order.
    torch.testing.assert_close(*models, rtol=0, atol=1e-5)
