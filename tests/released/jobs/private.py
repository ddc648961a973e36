"""Programs for frameworks that begin with ``private_world()``. The first need a hidden job."""

import os
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from accelerate import FullyShardedDataParallelPlugin
from lightning.pytorch import LightningModule
from lightning.pytorch import Trainer as LightningTrainer
from lightning.pytorch.plugins.environments import LightningEnvironment
from torch.utils.data import DataLoader, DistributedSampler, Subset
from transformers import GPT2Config, GPT2Model, Trainer, TrainerCallback

from localsgd.frameworks.accelerate import LocalSGDAccelerator
from localsgd.frameworks.lightning import LocalSGDStrategy
from localsgd.frameworks.transformers import LocalSGDTrainer, private_world
from localsgd.torch import GradientStage, PeriodicModelAverager, PostLocalSGDOptimizer
from released.jobs.parts import AVERAGING, DATA, Model, arguments, sum_of_16

COMM = private_world()


def _trainer(kind=LocalSGDTrainer, parts=None, **changed):
    data = {"train_dataset": DATA, "eval_dataset": DATA, **(parts or {})}
    return kind(Model(), arguments(**changed), averaging=AVERAGING, **data)


def _trained(*given, **changed):
    trainer = _trainer(*given, **changed)
    trainer.train()
    return [trainer.model.weight.item(), sorted(trainer.model.seen)]


def _at_step_2_on_rank_0(act):
    class Callback(TrainerCallback):
        def on_step_end(self, args, state, control, **others):
            if state.is_world_process_zero and state.global_step == 2:
                act(control)

    return {"callbacks": [Callback()]}


def _saves_pretrained(folder):
    config = GPT2Config(vocab_size=8, n_positions=4, n_embd=4, n_layer=1, n_head=1)
    GPT2Model(config).save_pretrained(f"{folder}-{COMM.rank}")
    return Path(f"{folder}-{COMM.rank}/model.safetensors").is_file()


def _own_predictions():
    trainer = Trainer(Model(), arguments())
    return trainer.predict(DATA[COMM.rank :: 2]).label_ids.flatten().tolist()


def _sizes_that_children_see():
    names = ("WORLD_SIZE", "LOCAL_RANK", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE")
    code = f"import os; print(any(name in os.environ for name in {names}))"
    start = partial(subprocess.check_output, [sys.executable, "-c", code], text=True)
    return [start(), start(env={**os.environ})]


def torchmetrics_counts_one_worker():
    return sum_of_16()


def each_worker_saves_a_pretrained_model():
    return _saves_pretrained("hidden")


def a_plain_trainer_predicts_what_it_is_given():
    return _own_predictions()


def a_plain_trainer_trains_alone():
    trainer = Trainer(Model(), arguments(), train_dataset=DATA[COMM.rank :: 2])
    trainer.train()
    return trainer.model.weight.item()


def a_child_process_sees_no_job():
    return _sizes_that_children_see()


def a_program_starts_its_own_process_group():
    dist.init_process_group("gloo", init_method="localsgd://")
    size = dist.get_world_size()
    dist.barrier()  # otherwise a fast rank closes its connections while the other still opens them
    dist.destroy_process_group()
    return size


def rank_0_makes_a_trainer_to_evaluate():
    return _trainer().evaluate()["eval_loss"] if COMM.rank == 0 else None


def a_trainer_trains():
    return _trained()


def only_rank_0_is_the_main_process():
    trainer = _trainer()
    trainer.save_model(f"model-{COMM.rank}")
    return [trainer.is_world_process_zero(), Path(f"model-{COMM.rank}/model.safetensors").is_file()]


def a_trainer_logs_its_loss():
    trainer = _trainer(logging_steps=2)
    trainer.train()
    return [line["loss"] for line in trainer.state.log_history if "loss" in line]


def a_sampler_divides_the_samples_itself():
    class Mine(LocalSGDTrainer):
        def _get_train_sampler(self, dataset=None):
            return DistributedSampler(self.train_dataset, COMM.size, COMM.rank)

    return _trained(Mine)


def a_loader_has_a_part_of_the_samples():
    class Mine(LocalSGDTrainer):
        def get_train_dataloader(self):
            own = Subset(self.train_dataset, range(COMM.rank, 16, COMM.size))
            return self.accelerator.prepare(DataLoader(own, 2))

    return _trained(Mine)


def a_loader_has_its_own_batches():
    class Mine(LocalSGDTrainer):
        def get_train_dataloader(self):
            batches = [[start, start + 2] for start in range(COMM.rank, 16, 4)]
            return self.accelerator.prepare(DataLoader(self.train_dataset, batch_sampler=batches))

    return _trained(Mine)


def only_rank_0_logs():
    return _trained(logging_steps=2, logging_strategy="no" if COMM.rank else "steps")


def rank_0_evaluates_in_a_callback():
    trainer = _trainer(parts=_at_step_2_on_rank_0(lambda _: trainer.evaluate()), logging_steps=2)
    trainer.train()
    return trainer.model.weight.item()


def rank_0_asks_for_a_log_and_a_checkpoint():
    parts = _at_step_2_on_rank_0(lambda it: vars(it).update(should_log=True, should_save=True))
    return [_trained(parts=parts, folder="asked"), os.listdir("asked")]


def each_worker_has_a_folder_of_checkpoints():
    saving = {"folder": "saved", "save_strategy": "steps", "save_steps": 2, "save_total_limit": 2}
    result = _trained(**saving)
    COMM.barrier()
    resumed = _trainer(**saving)
    resumed.train("saved/checkpoint-2")
    files = {*os.listdir("saved/rank-1/checkpoint-2")} - {"training_args.bin"}
    return [result, resumed.model.weight.item(), sorted(files)]


def each_worker_extends_its_own_cache():
    accelerator, model = LocalSGDAccelerator(AVERAGING, cpu=True), Model()
    model.register_buffer("cache", torch.arange(2.0), persistent=False)
    inner, loader = torch.optim.SGD(model.parameters(), 0.1), DataLoader(DATA, 2)
    model, optimizer, loader = accelerator.prepare(model, inner, loader)
    for batch in loader:
        model.cache = torch.arange(4.0 + COMM.rank)
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
    accelerator.flush()
    return [model.weight.item(), model.cache.tolist()]


def each_worker_extends_a_saved_cache():
    accelerator, model = LocalSGDAccelerator(AVERAGING, cpu=True), Model()
    model.register_buffer("cache", torch.arange(2.0))
    inner, loader = torch.optim.SGD(model.parameters(), 0.1), DataLoader(DATA, 2)
    model, optimizer, loader = accelerator.prepare(model, inner, loader)
    for batch in loader:
        model.cache = torch.arange(4.0 + COMM.rank)
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
    accelerator.flush()
    return [model.weight.item(), model.cache.tolist()]


def an_own_stage_averages_each_pass():
    model, gradients = Model(), []

    def averaging(inner):
        averager = PeriodicModelAverager(3, 4)
        return PostLocalSGDOptimizer(inner, averager, gradients=GradientStage(model, averager))

    accelerator = LocalSGDAccelerator(averaging, cpu=True, gradient_accumulation_steps=2)
    accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    for sample in DATA[COMM.rank : 4 : 2]:
        with accelerator.accumulate(model):
            accelerator.backward(model(**sample)["loss"])
        gradients.append(model.weight.grad.item())
    return gradients


def a_refusal_of_fsdp_does_not_affect_later_trainers():
    with suppress(ValueError):
        LocalSGDAccelerator(AVERAGING, cpu=True, fsdp_plugin=FullyShardedDataParallelPlugin())
    return _trained()


def lightning_trains_with_a_cluster_environment():
    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch, index):
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    module, quiet = Module(), {"logger": False, "enable_checkpointing": False}
    parts = {"strategy": LocalSGDStrategy(AVERAGING), "plugins": LightningEnvironment()}
    LightningTrainer(max_epochs=1, accelerator="cpu", **parts, **quiet).fit(
        module, DataLoader(DATA, 2)
    )
    return module.model.weight.item()


def a_child_process_sees_no_job_after_training():
    return _sizes_that_children_see()


def torchmetrics_after_training():
    return sum_of_16()


def saving_a_pretrained_model_after_training():
    return _saves_pretrained("shown")


def a_plain_trainer_after_training():
    return _own_predictions()


def a_program_starts_its_own_process_group_after_training():
    return [a_program_starts_its_own_process_group(), _trained()]


def workers_wait_after_end_training():
    accelerator = LocalSGDAccelerator(AVERAGING, cpu=True)
    accelerator.end_training()
    accelerator.wait_for_everyone()
    with accelerator.main_process_first():
        pass
    return accelerator.pad_across_processes(torch.ones(1 + COMM.rank)).tolist()
