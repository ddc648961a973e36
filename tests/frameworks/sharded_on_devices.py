"""Two workers of two ranks each, sharded by the FSDP2 settings of transformers and accelerate.

``test_launched_frameworks.py`` runs this on four ranks with simulated accelerators, since
accelerate has no FSDP on the CPU.
"""

from __future__ import annotations

from functools import partial

import pytest
import torch
from accelerate import Accelerator, FullyShardedDataParallelPlugin, ParallelismConfig
from accelerate.state import AcceleratorState
from torch.utils.data import DataLoader
from transformers import LlamaForCausalLM

import simulated_device
from frameworks.small import digest, shared_folder
from frameworks.trainers import StopAt, llama, recorded, sentences, trainer
from localsgd.frameworks import attach
from localsgd.torch import DiLoCo, LocalSGD

simulated_device.install()

pytestmark = pytest.mark.filterwarnings("ignore", "error:workers wait")


def two_by_two():
    return ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)


def sharded(folder, averaging, *callbacks, **changed):
    options = {"fsdp": True, "fsdp_config": {"version": 2}, "parallelism_config": two_by_two()}
    made = trainer(folder, parts={"callbacks": [*callbacks]}, **options, **changed)
    return attach(made, averaging)


def whole(model):
    return {name: it.full_tensor().detach().cpu() for name, it in model.state_dict().items()}


def test_sharded_workers_equal_whole_ones_and_save_their_mean(comm):
    """By hand: each worker takes the batches of its two ranks, and they average after 2, 4, 5."""
    folder = shared_folder(comm)
    options = {"lr_scheduler_type": "constant", "max_grad_norm": 0.5, "max_steps": 5}
    options.update(gradient_accumulation_steps=1, save_strategy="steps", logging_steps=100)
    made = sharded(folder, partial(LocalSGD, period=2), **options)
    batches = recorded(made)
    made.train()
    assert made.model.lm_head.weight.device_mesh.size() == 2
    assert made.model.lm_head.weight.device.type == simulated_device.NAME

    models, of_ranks = [llama(), llama()], comm.collect(batches)
    for step in range(5):
        for model, ranks in zip(models, (of_ranks[:2], of_ranks[2:]), strict=True):
            batch = {k: torch.tensor(ranks[0][step][k] + ranks[1][step][k]) for k in batches[0]}
            model.zero_grad()
            model(**batch).loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            torch.optim.SGD(model.parameters(), 0.1).step()
        for one, other in zip(*(it.parameters() for it in models), strict=True):
            if step + 1 in (2, 4, 5):
                one.data, other.data = (one.data + other.data) / 2, (one.data + other.data) / 2
    trained = whole(made.model)
    torch.testing.assert_close(trained, dict(models[0].state_dict()), rtol=0, atol=1e-6)
    saved = LlamaForCausalLM.from_pretrained(folder / "checkpoint-5")
    assert digest(saved.state_dict()) == digest(trained)


def test_a_sharded_trainer_resumes_within_a_period_and_keeps_the_best_model(comm):
    def run(folder, stop=0, resume=None, **options):
        options.update(optim="adamw_torch", gradient_accumulation_steps=1, max_steps=5)
        made = sharded(folder, partial(DiLoCo, period=2), StopAt(stop), **options)
        made.train(resume)
        return made

    folder = shared_folder(comm)
    runs = run(folder, stop=3), run(folder, resume=True), run(shared_folder(comm))
    stopped, resumed, never = (digest(whole(it.model)) for it in runs)
    assert stopped != resumed == never
    options = {"eval_strategy": "steps", "save_strategy": "steps", "save_steps": 2}
    best = run(
        shared_folder(comm),
        load_best_model_at_end=True,
        greater_is_better=True,
        metric_for_best_model="loss",
        **options,
    )
    assert best.evaluate()["eval_loss"] == best.state.best_metric
    assert best.state.best_global_step < 5


def accelerator(config, version=2):
    AcceleratorState._reset_state(reset_partial_state=True)
    plugin = FullyShardedDataParallelPlugin(
        fsdp_version=version, sync_module_states=False if version == 1 else None
    )
    return Accelerator(fsdp_plugin=plugin, parallelism_config=config)


def test_a_sharded_accelerator_resumes_within_a_period(comm):
    def begin():
        made, model = attach(accelerator(two_by_two()), partial(DiLoCo, period=2)), llama()
        optimizer = torch.optim.AdamW(model.parameters(), 0.1)
        return made, *made.prepare(model, optimizer, DataLoader(sentences(24), 2))

    def epoch(made, model, optimizer, loader):
        for batch in loader:
            made.backward(model(**batch).loss)
            optimizer.step()
            optimizer.zero_grad()
        return digest(whole(model))

    folder, first = shared_folder(comm), begin()
    assert len({*comm.collect(epoch(*first))}) == 2
    first[0].save_state(folder)
    wanted, second = epoch(*first), begin()
    second[0].load_state(folder)
    assert comm.collect(epoch(*second)) == [wanted] * 4


@pytest.mark.parametrize(
    ("version", "message"), [(1, "FSDP must be version 2"), (2, "FSDP2 must have several replicas")]
)
def test_fsdp_without_replicas_is_refused(comm, version, message):
    with pytest.raises(ValueError, match=message):
        attach(accelerator(None, version), partial(LocalSGD, period=2))
