"""``examples/finetune.py`` with a pretrained model, which it downloads."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from support.pages import ROOT

LIMIT_S = 600
EXAMPLE = ROOT / "examples/finetune.py"

pytestmark = pytest.mark.limit_s(LIMIT_S)


def finetuned(folder, model, *options):
    """The held-out loss before and after, and the bytes that a worker has sent."""
    # The held-out sentences have the form of the others, but other numbers.
    lines = (f"Worker {it} sends its weights to worker {it + 1}." for it in range(32))
    (folder / "text.txt").write_text("\n".join(lines))
    launch = [sys.executable, "-m", "localsgd.cli", "run", "-n", "2", str(EXAMPLE)]
    sizes = ["--steps=4", "--batch=1", "--length=16"]
    ended = subprocess.run(
        [*launch, model, "text.txt", *sizes, *options],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    before, after = re.search(r"loss: (\S+) before, (\S+) after", ended.stdout).groups()
    within_host = re.search(r"and (\S+) within its host", ended.stdout)[1]
    return float(before), float(after), int(within_host.replace(",", ""))


def test_all_weights_and_then_adapters_for_the_saved_model_lower_the_loss(tmp_path):
    first, second, whole = finetuned(tmp_path, "distilbert/distilgpt2", "--out=whole", "--period=2")
    saved, third, adapters = finetuned(tmp_path, "whole", "--lora")
    assert first - 0.5 > second == saved > third
    assert whole > 10 * adapters > 0
    assert (tmp_path / "finetuned/adapter_model.safetensors").is_file()
