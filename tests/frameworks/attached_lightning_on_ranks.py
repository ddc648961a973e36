"""``attach`` on Lightning's Trainer, compared with the same trainer under DDP."""

from __future__ import annotations

import warnings
from functools import partial

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import EarlyStopping, EMAWeightAveraging, ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.tuner import Tuner
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader
from torchmetrics import MeanSquaredError

from frameworks.small import Model, Samples, alike, assert_close, digest, shared_folder
from localsgd.frameworks import attach
from localsgd.torch import DiLoCo, LocalSGD, SharedDiLoCo

# Lightning gives advice on the machine, and uses what this torch deprecates.
pytestmark = pytest.mark.filterwarnings("ignore", "error:workers wait")

ALL_WARM_UP = partial(DiLoCo, period=4, warmup_steps=1000)
DILOCO = partial(DiLoCo, period=4, warmup_steps=2)


class Module(LightningModule):
    def __init__(self, sync_dist=False):
        super().__init__()
        torch.manual_seed(0)
        self.model, self.error, self.sync_dist = Model(), MeanSquaredError(), sync_dist
        self.logged, self.counts = [], []

    def training_step(self, batch, index):
        loss = self.model(**batch)["loss"]
        self.log("loss", loss, sync_dist=self.sync_dist, prog_bar=True)
        return loss

    def on_train_batch_end(self, *others):
        rate = self.trainer.optimizers[0].param_groups[0]["lr"]
        self.logged += [rate, *(it.item() for it in self.trainer.callback_metrics.values())]
        self.counts.append(dist.group.WORLD._get_sequence_number_for_group())

    def validation_step(self, batch, index):
        self.error(self.model(**batch)["logits"], batch["labels"])
        self.log("error", self.error)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, gamma=0.8)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Alternating(Module):
    """Two optimizers take turns, as in a GAN."""

    def __init__(self, sync_dist):
        super().__init__(sync_dist)
        self.automatic_optimization = False

    def training_step(self, batch, index):
        for optimizer in self.optimizers():
            with self.toggled_optimizer(optimizer):
                self.manual_backward(super().training_step(batch, index))
                optimizer.step()
                optimizer.zero_grad()

    def configure_optimizers(self):
        return [torch.optim.SGD(self.model.layers[index].parameters(), 0.1) for index in (0, 3)]


class Contrasting(Module):
    """Its loss has the outputs of all workers."""

    def training_step(self, batch, index):
        outputs = self.all_gather(self.model(**batch)["logits"], sync_grads=True)
        return (outputs.std() - 1).square()


class Recomputing(Module):
    def training_step(self, batch, index):
        layers = self.model.layers
        hidden = checkpoint(layers[:3], batch["inputs"].requires_grad_(), use_reentrant=True)
        return (layers[3](hidden) - batch["labels"]).square().mean()


def trainer(folder, **changed):
    options = {"accelerator": "cpu", "max_epochs": 2, "logger": False, "num_sanity_val_steps": 0}
    options.update(enable_progress_bar=False, enable_model_summary=False)
    options.update(default_root_dir=folder, enable_checkpointing="callbacks" in changed)
    return Trainer(**{**options, **changed})


def loader(data=None):
    return DataLoader(data or Samples(), 2)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (Module, {"accumulate_grad_batches": 2, "gradient_clip_val": 0.5}),
        (Alternating, {}),
        (Contrasting, {}),
        (Recomputing, {}),
    ],
)
def test_a_warm_up_over_all_steps_is_ddp(comm, kind, options):
    def fit(averaging):
        module, data = kind(sync_dist=True), Samples()
        ddp = {
            "strategy": DDPStrategy(find_unused_parameters=kind is Alternating),
            "devices": comm.size,
        }
        made = trainer(shared_folder(comm), **options, **({} if averaging else ddp))
        if averaging:
            attach(made, averaging)
        made.fit(module, DataLoader(data, 2, shuffle=True), loader())
        return module, data.taken

    (ours, our_samples), (theirs, their_samples) = fit(ALL_WARM_UP), fit(None)
    assert our_samples == their_samples
    assert ours.logged == pytest.approx(theirs.logged, rel=1e-5)
    assert_close(ours, theirs)


def test_early_stopping_that_only_one_rank_wants_ends_training_as_under_ddp(comm):
    class Impatient(Module):
        def on_train_epoch_end(self):
            self.log("score", float(self.global_rank == 1 and self.current_epoch == 1))

    def fit(averaging):
        stopping = EarlyStopping("score", mode="max", stopping_threshold=0.5)
        options = {"callbacks": [stopping], "enable_checkpointing": False, "max_epochs": 4}
        ddp = {} if averaging else {"strategy": "ddp", "devices": comm.size}
        made, module = trainer(shared_folder(comm), **options, **ddp), Impatient()
        (attach(made, averaging) if averaging else made).fit(module, loader())
        assert made.current_epoch == 2
        return module

    assert_close(fit(ALL_WARM_UP), fit(None))
    assert len(set(comm.collect(digest(fit(DILOCO).state_dict())))) == 1


@pytest.mark.parametrize("sync_dist", [False, True])
def test_a_local_step_has_no_collective_or_it_is_named(comm, sync_dist):
    module = Module(sync_dist)
    made = trainer(shared_folder(comm), strategy="ddp", devices=comm.size, max_epochs=1)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        attach(made, partial(LocalSGD, period=100)).fit(module, loader())
    named = sum("log with on_step=False" in str(it.message) for it in caught)
    assert named == (sync_dist and comm.rank == 0)
    assert sync_dist or (len(module.counts) >= 5 and len({*module.counts}) == 1)


def fitted(folder, epochs, *callbacks, resume=None, validation=None):
    module = Module()
    made = attach(trainer(folder, max_epochs=epochs, callbacks=[*callbacks]), DILOCO)
    made.fit(module, loader(), validation, ckpt_path=resume, weights_only=False)
    return module


def test_the_last_checkpoint_has_the_trained_model_and_resumes_as_if_it_were_not_the_last(comm):
    """Training ends between two rounds."""
    folder = shared_folder(comm)
    module = fitted(folder, 1, ModelCheckpoint(folder, "end", save_last=True))
    for name in ("end.ckpt", "last.ckpt"):
        loaded = Module.load_from_checkpoint(folder / name)
        assert digest(loaded.state_dict()) == digest(module.state_dict())
    assert alike(comm, module)
    resumed, whole = fitted(folder, 3, resume=folder / "last.ckpt"), fitted(folder, 3)
    assert digest(resumed.state_dict()) == digest(whole.state_dict())


def test_the_best_checkpoint_scores_what_the_log_says(comm):
    folder = shared_folder(comm)
    best = ModelCheckpoint(folder, monitor="error", mode="max")
    module = fitted(folder, 3, best, validation=loader())
    assert "epoch=2" not in best.best_model_path
    scored = module.trainer.validate(module, loader(), "best", verbose=False, weights_only=False)
    assert scored[0]["error"] == best.best_model_score
    loaded = Module.load_from_checkpoint(best.best_model_path)
    assert digest(loaded.state_dict()) == digest(module.state_dict())


def test_checkpoints_named_after_each_workers_own_loss_rotate_and_resume(comm):
    folder = shared_folder(comm)
    named = ModelCheckpoint(folder, "{epoch}-{loss:.4f}", monitor="epoch", mode="max", save_top_k=2)
    whole = fitted(folder, 4, named)
    comm.barrier()
    assert {it.name[:7] for it in folder.iterdir()} == {"epoch=2", "epoch=3"}
    resumed = fitted(shared_folder(comm), 4, resume=next(folder.glob("epoch=2*.ckpt")))
    assert digest(resumed.state_dict()) == digest(whole.state_dict())


def test_the_rate_finder_and_the_training_after_it_are_those_of_ddp(comm):
    def fit(averaging):
        module, made = Module(), trainer(shared_folder(comm), strategy="ddp", devices=comm.size)
        if averaging:
            attach(made, averaging)
        found = Tuner(made).lr_find(
            module,
            loader(),
            loader(),
            num_training=6,
            update_attr=False,
            max_lr=0.1,
            attr_name="sync_dist",
        )
        made.fit(module, loader(), loader())
        return module, found.results["loss"]

    (ours, our_losses), (theirs, their_losses) = fit(ALL_WARM_UP), fit(None)
    assert our_losses == pytest.approx(their_losses, rel=1e-5)
    assert_close(ours, theirs)


def test_a_running_mean_of_the_weights_is_that_of_all_workers(comm):
    folder = shared_folder(comm)
    callbacks = EMAWeightAveraging(decay=0.7), ModelCheckpoint(folder, "end")
    module = fitted(folder, 1, *callbacks, validation=loader())
    assert alike(comm, module)
    assert digest(Module.load_from_checkpoint(folder / "end.ckpt").state_dict()) == digest(
        module.state_dict()
    )


def test_a_shared_run_is_refused(comm):
    folder = shared_folder(comm)
    with pytest.raises(ValueError, match="SharedDiLoCo must choose the batches"):
        attach(trainer(folder), partial(SharedDiLoCo, store=folder)).fit(Module(), loader())


def test_a_trainer_that_has_started_is_refused(comm):
    made = trainer(shared_folder(comm), max_steps=1)
    made.fit(Module(), loader(), loader())
    with pytest.raises(ValueError, match=r"attach must come before fit\(\)"):
        attach(made, DILOCO)
