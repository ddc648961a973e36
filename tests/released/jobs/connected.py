"""Programs for frameworks that begin with ``connect()``."""

import os
import subprocess
import sys
from functools import partial

import torch.distributed as dist
from transformers import Trainer

from localsgd.frameworks import attach, connect
from localsgd.frameworks.transformers import LocalSGDTrainer
from localsgd.torch import AutoSGD
from released.jobs.parts import AVERAGING, DATA, Model, arguments, sum_of_16

COMM = connect()
STAMP = "localsgd_stamp.json"


def _result(trainer):
    trainer.train()
    COMM.barrier()
    losses = [line["loss"] for line in trainer.state.log_history if "loss" in line]
    files = sorted(os.listdir(trainer.args.output_dir))
    # Earlier releases wrote all files but the stamp.
    files += sorted({*os.listdir(f"{trainer.args.output_dir}/checkpoint-2")} - {STAMP})
    model = trainer.model
    return [model.weight.item(), model.seen, losses, trainer.evaluate()["eval_loss"], files]


def _parts(folder):
    args = arguments(folder, logging_steps=2, save_strategy="steps", save_steps=2)
    return {"model": Model(), "args": args, "train_dataset": DATA, "eval_dataset": DATA}


def frameworks_see_all_workers():
    return [dist.get_world_size(), arguments().world_size, arguments().process_index, sum_of_16()]


def a_child_process_inherits_the_variables():
    code = "import os; print(os.environ['RANK'], os.environ['WORLD_SIZE'])"
    return subprocess.check_output([sys.executable, "-c", code], text=True)


def a_trainer_with_attach():
    averaging = partial(AutoSGD, settings={1: {"period": 2, "outer_momentum": 0.5}})
    return _result(attach(Trainer(**_parts("attached")), averaging))


def the_class_for_transformers():
    return _result(LocalSGDTrainer(**_parts("class"), averaging=AVERAGING))
