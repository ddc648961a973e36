"""Stamped checkpoints of transformers and Fabric, on two hosts that have their own disks.

    LOCALSGD_HOSTS=1+1 PYTHONPATH=tests localsgd run -n 2 tests/released/stamped_runs.py FOLDER

writes the samples to ``tests/released/VERSION/stamps``, if that is the folder, with the results of
the uninterrupted runs in ``results.json``.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from pathlib import Path

import torch

from localsgd.frameworks import attach, connect
from released.framework_runs import AVERAGING, DATA, Model, sgd, values, with_transformers

FOLDER = "stamps"


def with_fabric(resume):
    from lightning import Fabric

    fabric, model = attach(Fabric(accelerator="cpu"), AVERAGING), Model().eval()
    model, optimizer = fabric.setup(model, sgd(model))
    state = {"model": model, "optimizer": optimizer}
    if resume:
        assert fabric.load("fabric/state.ckpt", state) == {}
    for step in range(4 if resume else 0, 6):
        inputs = torch.stack([DATA[2 * step + fabric.global_rank]["inputs"]])
        fabric.backward(model(inputs)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        if step == 3:
            fabric.save("fabric/state.ckpt", state)
    return model


# Each runs in the folder of its rank's disk.
RUNS = {
    "transformers": lambda resume: with_transformers("transformers", resume, AVERAGING),
    "fabric": with_fabric,
}

if __name__ == "__main__":
    comm, parent = connect(), Path(sys.argv[1]).absolute()
    (parent / str(comm.rank)).mkdir(parents=True)
    os.chdir(parent / str(comm.rank))
    results = {name: values(run(resume=False)) for name, run in RUNS.items()}
    shutil.rmtree("transformers/checkpoint-7")
    Path("transformers/checkpoint-4/training_args.bin").unlink()
    if comm.rank == 0:
        (parent / "results.json").write_text(json.dumps(results) + "\n")
