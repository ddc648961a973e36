"""``attach`` with searches, Fabric, LightningCLI and the package ``pytorch_lightning``."""

from __future__ import annotations

import sys
from functools import partial

import lightning
import optuna
import pytest
import pytorch_lightning
import torch
from lightning.pytorch.cli import LightningCLI
from torch.utils.data import DataLoader, IterableDataset
from transformers import Trainer, TrainerCallback

from frameworks.small import Model, Samples, alike, assert_close, digest, shared_folder
from frameworks.trainers import ALL_WARM_UP, arguments, llama, sentences, trainer
from localsgd import MismatchError
from localsgd.frameworks import attach
from localsgd.frameworks.accelerate import LocalSGDAccelerator
from localsgd.torch import AutoSGD, DiLoCo

pytestmark = pytest.mark.filterwarnings("ignore")

DILOCO = partial(DiLoCo, period=4)
QUIET = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}


def test_each_trial_of_a_search_trains_as_it_would_alone_or_is_pruned_on_all_ranks(comm):
    class SecondTrial(optuna.pruners.BasePruner):
        def prune(self, study, trial):
            return trial.number == 1

    class Ends(TrainerCallback):
        def on_train_end(self, args, state, control, model, **others):
            ends.append((state.global_step, digest(model.state_dict())))

    def space(trial):
        rate = [0.3, 0.2, 0.1][trial.number]
        return {"learning_rate": trial.suggest_float("learning_rate", rate, rate)}

    ends, options = [], {"eval_strategy": "steps", "eval_steps": 5, "data_seed": 0}
    data = {"train_dataset": sentences(), "eval_dataset": sentences(7), "callbacks": [Ends()]}
    args = arguments(shared_folder(comm), **options)
    searching = attach(Trainer(model_init=lambda: llama(), args=args, **data), DILOCO)
    searching.hyperparameter_search(space, n_trials=3, backend="optuna", pruner=SecondTrial())
    single = attach(trainer(shared_folder(comm), **options), DILOCO)
    single.train()
    assert [step for step, _ in ends] == [6, 5, 6]
    assert ends[0][1] != ends[2][1] == digest(single.model.state_dict())
    assert alike(comm, searching.model)


def test_callbacks_at_the_end_see_the_averaged_model(comm):
    class Ends(TrainerCallback):
        def on_train_end(self, args, state, control, model, **others):
            found.append(alike(comm, model))

    found = []
    attach(trainer(shared_folder(comm), parts={"callbacks": [Ends()]}), DILOCO).train()
    assert found == [True]


def test_a_version_without_a_private_method_is_refused(comm, monkeypatch):
    made = trainer(shared_folder(comm))
    monkeypatch.delattr(Trainer, "_save_rng_state")
    with pytest.raises((RuntimeError, MismatchError), match="Trainer lacks _save_rng_state"):
        attach(made, DILOCO)


def test_metrics_over_a_stream_have_each_sample_once_or_warn(comm):
    class Stream(IterableDataset):
        def __iter__(self):
            return iter(range(11))

    accelerator = LocalSGDAccelerator(DILOCO, cpu=True)
    loader = accelerator.prepare(DataLoader(Stream(), batch_size=2))
    for _ in range(2):
        assert torch.cat([accelerator.gather_for_metrics(it) for it in loader]).tolist() == [
            *range(11)
        ]
    if comm.size > 1:
        forked = DataLoader(Stream(), batch_size=2, num_workers=1, multiprocessing_context="fork")
        loader = accelerator.prepare(forked)
        with pytest.warns(UserWarning, match="counts some samples of this stream twice"):
            assert len(torch.cat([accelerator.gather_for_metrics(it) for it in loader])) == 12


def with_fabric(comm, averaging, epochs, *, load=None, save=None):
    options = {"accelerator": "cpu", "strategy": "ddp", "devices": comm.size}
    # Under DDP, Fabric needs the launcher's variables to fit its arguments.
    fabric = lightning.Fabric(**options) if averaging else lightning.Fabric(accelerator="cpu")
    fabric = attach(fabric, averaging) if averaging else fabric
    fabric.launch()
    torch.manual_seed(0)
    model = plain = Model()
    model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.5))
    state = {"model": model, "optimizer": optimizer}
    if load:
        fabric.load(load, state)
    loader = fabric.setup_dataloaders(DataLoader(Samples(), 2 if averaging else 2 * comm.size))
    for _ in range(epochs):
        for index, batch in zip(range(4), loader, strict=False):
            with fabric.no_backward_sync(model, enabled=index == 0):
                fabric.backward(model(**batch)["loss"])
            if index:
                fabric.clip_gradients(model, optimizer, max_norm=1.0)
                optimizer.step()
                optimizer.zero_grad()
    if save:
        fabric.save(save, state)
    assert alike(comm, plain) == (averaging is not DILOCO)
    if averaging:
        fabric.flush()
    return plain


def test_fabric_takes_synchronous_steps_like_one_process_with_all_samples(comm):
    assert_close(with_fabric(comm, partial(AutoSGD, settings={}), 2), with_fabric(comm, None, 2))


def test_fabric_resumes_exactly_between_rounds(comm):
    path = shared_folder(comm) / "state.ckpt"
    with_fabric(comm, DILOCO, 1, save=path)
    resumed, whole = with_fabric(comm, DILOCO, 1, load=path), with_fabric(comm, DILOCO, 2)
    assert digest(resumed.state_dict()) == digest(whole.state_dict()) and alike(comm, whole)


class Training:
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.model = Model()

    def training_step(self, batch, index):
        return self.model(**batch)["loss"]

    def train_dataloader(self):
        return DataLoader(Samples(), 2)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class Module(Training, lightning.LightningModule):
    pass


def fitted(package, averaging):
    module = type("Module", (Training, package.LightningModule), {})()
    attach(package.Trainer(max_steps=6, accelerator="cpu", **QUIET), averaging).fit(module)
    return digest(module.state_dict())


def test_both_names_of_lightning_give_the_same_bits(comm):
    found = fitted(pytorch_lightning, DILOCO)
    assert found == fitted(lightning, DILOCO) != fitted(pytorch_lightning, ALL_WARM_UP)


YAML = """
seed_everything: 0
trainer:
  max_steps: 6
  accelerator: cpu
  enable_checkpointing: false
  enable_progress_bar: false
  default_root_dir: {folder}
  strategy:
    class_path: localsgd.frameworks.lightning.LocalSGDStrategy
    init_args:
      averaging: {averaging}
"""


@pytest.mark.parametrize(
    ("text", "averaging"),
    [
        ("{class_path: localsgd.torch.DiLoCo, init_args: {period: 4}}", DILOCO),
        (
            "{class_path: localsgd.torch.AutoSGD, init_args: {settings: {2: {period: 3}}}}",
            partial(AutoSGD, settings={2: {"period": 3}}),
        ),
        ("localsgd.torch.AutoSGD", None),
    ],
    ids=["DiLoCo", "settings", "AutoSGD"],
)
def test_lightning_cli_reads_the_method_from_yaml_and_from_its_saved_copy(
    comm, text, averaging, tmp_path, monkeypatch
):
    monkeypatch.setattr(sys, "argv", ["train.py"])
    folder, config = shared_folder(comm), tmp_path / "config.yaml"
    config.write_text(YAML.format(folder=folder, averaging=text))
    for path in (config, folder / "lightning_logs/version_0/config.yaml"):
        cli = LightningCLI(Module, args=["fit", "--config", str(path)])
        assert alike(comm, cli.model)
        if averaging is None:
            assert isinstance(cli.trainer.optimizers[0], AutoSGD)
        else:
            assert digest(cli.model.state_dict()) == fitted(lightning, averaging)
