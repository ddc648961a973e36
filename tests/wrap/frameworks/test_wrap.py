"""Trainers and TRL's command under ``localsgd wrap``, against the same with DDP."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from safetensors.torch import load_file

from support.watchdog import run_program
from support.wrapped_jobs import (
    PROGRAMS,
    SLOW_LINK,
    SYNCHRONOUS,
    WRAP,
    Job,
    assert_like_ddp,
    assert_no_fallback,
    environment,
    fixed,
    free_port,
    run_forked,
)
from tools.small_models import WORDS, foreign_loss, write_language_model, write_texts

MODES = {"ddp": {}, "synchronous": SYNCHRONOUS, "local": SLOW_LINK}


@pytest.mark.ci
def test_trainers_give_the_weights_of_ddp_and_learn_in_local_steps(tmp_path):
    programs = ["trainer.py", "lightning_by_hand.py", "lightning_starts_itself.py"]
    jobs = {
        mode: [Job([it], tmp_path / f"{mode}-{it}", variables) for it in programs]
        for mode, variables in MODES.items()
    }
    imports = ["transformers.trainer", "lightning"]
    run_forked(jobs["ddp"], wrapped=False, imports=imports)
    *forked, last = *jobs["synchronous"], *jobs["local"]
    run_forked(forked, wrapped=True, imports=imports)
    # Without the variables of torchrun, Lightning starts the other rank.
    last.folder.mkdir()
    command = [*WRAP, "--local-steps", sys.executable, PROGRAMS / programs[-1]]
    ended = run_program(command, cwd=last.folder, env=environment(**SLOW_LINK))
    last.codes, last.errors = [ended.returncode] * 2, [ended.stderr]
    for of_program in zip(*jobs.values(), strict=True):
        assert_like_ddp(*(job.results() for job in of_program))
    # Each trainer has flushed at its end.
    for first, second in (job.results() for job in jobs["local"]):
        assert first["weights"].equal(second["weights"])


def test_the_command_of_trl_gives_the_weights_of_ddp_and_then_takes_local_steps(tmp_path):
    """It starts torchrun itself. The checkpoint of step 8 has only seen synchronous steps."""
    write_language_model(tmp_path / "model", width=16)
    # Rank 1 gets every second batch of 4. Its word appears only after the synchronous steps.
    write_texts(tmp_path / "data" / "train.jsonl", lambda text: WORDS[text >= 64 and text // 4 % 2])

    def train(name, *prefix, **variables):
        options = (
            f"--nproc_per_node 2 --master_addr 127.0.0.1 --master_port {free_port()} "
            f"--model_name_or_path model --dataset_name data --output_dir {name} --use_cpu "
            "--bf16 false --max_steps 24 --save_steps 8 --logging_steps 8 --learning_rate 0.01 "
            "--per_device_train_batch_size 4 --max_length 32 --report_to none "
            "--train_sampling_strategy sequential"
        )
        command = [*prefix, Path(sys.executable).with_name("trl"), "sft", *options.split()]
        offline = {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "cache")}
        ended = run_program(command, cwd=tmp_path, env=environment(**offline, **variables))
        assert ended.returncode == 0, ended.stderr
        assert_no_fallback(ended.stderr)
        folders = [tmp_path / name / f"checkpoint-{step}" for step in (8, 24)]
        log = json.loads((folders[1] / "trainer_state.json").read_text())["log_history"]
        return [load_file(it / "model.safetensors") for it in folders], [it["loss"] for it in log]

    of_ddp, ddp_losses = train("ddp", PYTHONPATH=str(PROGRAMS.with_name("tools") / "plain_ddp"))
    own, losses = train("wrapped", *WRAP, "--settings", "{8: dict(period=4, bits=8)}")
    early, late = (
        max((one[name] - other[name]).abs().max() for name in one)
        for one, other in zip(own, of_ddp, strict=True)
    )
    assert early < 1e-5 and late > 1e-3
    assert losses[0] - losses[-1] > 0.75 * (ddp_losses[0] - ddp_losses[-1]) > 0
    before, with_ddp, wrapped = (
        foreign_loss(tmp_path / it)
        for it in ("ddp/checkpoint-8", "ddp/checkpoint-24", "wrapped/checkpoint-24")
    )
    assert before - wrapped > 0.3 * (before - with_ddp) > 0


@pytest.mark.parametrize(
    ("recipe", "rate", "share"),
    [
        ("QLoRA, paged AdamW", "0.016", 0.9),
        ("QLoRA, paged AdamW", "0.002", 0.77),
        ("whole, paged AdamW of 8 bits", "0.002", 0.9),
    ],
)
def test_quantized_weights_and_optimizers_train_as_with_ddp(tmp_path, recipe, rate, share):
    """For QLoRA, 0.016 is DDP's best rate. At 0.002, local steps make 78 % of its progress."""
    ddp, *wrapped = (
        Job(["fine_tunings.py", recipe], tmp_path / mode, {**variables, "LEARNING_RATE": rate})
        for mode, variables in MODES.items()
    )
    imports = ["peft", "bitsandbytes", "torchao.optim", "transformers.models.llama.modeling_llama"]
    run_forked([ddp], wrapped=False, imports=imports)
    run_forked(wrapped, wrapped=True, imports=imports)
    assert_no_fallback(wrapped[1].said)
    for name, ((first, first_foreign), (last, last_foreign)) in ddp.result().items():
        (synchronous, _), (local, foreign) = (job.result()[name][1] for job in wrapped)
        assert first_foreign - foreign > 0.5 * (first_foreign - last_foreign) > 0
        # bfloat16 has 8 bits.
        assert abs(synchronous - last) < 2**-8 and local != synchronous
        assert first - local > share * (first - last) > 0


@pytest.mark.limit_s(1200)
def test_public_recipes_of_fine_tuning_learn_as_with_ddp_from_gradients_in_2_bits(tmp_path):
    ddp = Job(["fine_tunings.py"], tmp_path / "ddp")
    wrapped = Job(["fine_tunings.py"], tmp_path / "wrapped", fixed(bits=2))
    imports = ["peft", "bitsandbytes", "torchao.optim", "transformers.models.llama.modeling_llama"]
    run_forked([ddp], wrapped=False, imports=imports)
    run_forked([wrapped], wrapped=True, imports=imports)
    for name, (before, of_ddp) in ddp.result().items():
        _, losses = wrapped.result()[name]
        assert losses != of_ddp, name
        for first, wanted, loss in zip(before, of_ddp, losses, strict=True):
            assert first - loss > 0.9 * (first - wanted) > 0, name
