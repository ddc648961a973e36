"""docs/wrap.md on hosts with separate folders: in a LAN, and over WireGuard with a kill."""

from __future__ import annotations

import re
import shlex
import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from torch import nn
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

from internet.places import joined_by_vpn, places, typed
from support.pages import ROOT, blocks, commands
from testbed.internet import RENTED, shell

PAGE = ROOT / "docs/wrap.md"
IN_LAN = [line for line in commands(PAGE) if "plain_trainer.py" in line]
OVER_VPN = [line.replace("192.168.1.5", "10.8.0.1") for line in IN_LAN]
# The page's model would take minutes.
SMALL = "--model model --batch 4 --length 16 --lr 0.003 --steps 240"
WORDS = [f"w{number}" for number in range(64)]
# As on Debian and Ubuntu, a host's name means loopback, where gloo would listen by itself.
JOIN_LAN = """
ip addr flush dev eth0; ip addr add $ADDRESS/24 dev eth0
mount -t tmpfs tmpfs /run
printf '127.0.0.1 localhost\\n127.0.1.1 %s\\n' $(hostname) > /run/hosts
mount --bind /run/hosts /etc/hosts
[ ! -e /etc/resolv.conf ] || mount --bind /dev/null /etc/resolv.conf
"""
QUIET = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1", "PYTHONUNBUFFERED": "1"}
KILL = "job=$(cat $FOLDER/../pid-1); kill -KILL $job $(cat /proc/$job/task/*/children)"


@pytest.fixture
def folders(tmp_path):
    """A folder for each machine, with only the programs."""
    found = [tmp_path / "first", tmp_path / "second"]
    for folder in found:
        (folder / "examples").mkdir(parents=True)
        for name in ("plain_ddp.py", "plain_trainer.py"):
            shutil.copy(ROOT / "examples" / name, folder / "examples")
    return found


@pytest.fixture
def folders_with_model(folders):
    """They also have an untrained GPT, and a text in which the words follow each other in turn."""
    words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    torch.manual_seed(0)
    config = GPT2Config(vocab_size=len(WORDS), n_positions=16, n_embd=128, n_layer=1, n_head=2)
    model = GPT2LMHeadModel(config)
    for folder in folders:
        PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(folder / "model")
        model.save_pretrained(folder / "model")
        (folder / "text.txt").write_text(" ".join(WORDS * 100))
    return folders


def assert_gpt_is_saved(folder):
    model = GPT2LMHeadModel.from_pretrained(folder / "finetuned")
    tokens = torch.arange(len(WORDS)).view(-1, 16)
    assert torch.equal(model(tokens).logits.argmax(2)[:, :-1], tokens[:, 1:])


def run_both(hosts, folders, lines, meanwhile=lambda jobs: None):
    """Runs each machine's line in its folder; returns the exit codes and all that each printed."""

    def run(host):
        script = f"cd {folders[host]}; echo $$ > ../pid-{host}; exec {lines[host]} 2>&1"
        return typed(hosts, host, f"bash -c {shlex.quote(script)}", **QUIET)

    with ThreadPoolExecutor() as pool:
        jobs = [pool.submit(run, host) for host in range(2)]
        meanwhile(jobs)
    return [job.result().returncode for job in jobs], [job.result().stdout for job in jobs]


def assert_printed(shown, printed):
    """The page's lines come, but for numbers, the chosen setting, and each `…`."""
    patterns = []
    for line in shown.splitlines():
        line = re.sub(r"(?<=trying ).*|(?<=in the end with ).*?(?=\. This)", "…", line)
        parts = re.split(r"…|\d[\d.,]*(?: (?:[mµ]?s|[kMG]B)\b)?", line)
        patterns.append(".*".join(map(re.escape, parts)))
    for pattern in patterns:
        assert re.search(f"^{pattern}$", printed, re.M), f"{pattern}\n{printed}"


def assert_model_is_saved(folders):
    """It has learned the task, and the second machine has written nothing."""
    layers = nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10)
    model = nn.Sequential(*layers)
    model.load_state_dict(torch.load(folders[0] / "model.pt"))
    inputs = torch.randn(4096, 64, generator=torch.Generator().manual_seed(1))
    assert (model(inputs).argmax(1) == inputs[:, :10].abs().argmax(1)).float().mean() > 0.9
    assert [path.name for path in folders[1].iterdir()] == ["examples"]


def test_the_commands_for_a_lan_save_a_trained_model(folders_with_model):
    with places(2, rate_gbit=0.1, burst_bytes=16_384) as hosts:
        for host, address in enumerate(["192.168.1.5", "192.168.1.6"]):
            shell(hosts, host, JOIN_LAN, {"ADDRESS": address})
        codes, printed = run_both(hosts, folders_with_model, [f"{it} {SMALL}" for it in IN_LAN])
    assert codes == [0, 0], "\n".join(printed)
    assert_printed(blocks(PAGE, "text")[0], printed[0])
    assert_gpt_is_saved(folders_with_model[0])


def killing_second(hosts, folders, saved):
    """For ``run_both``: kills the second machine's job once this file exists."""

    def kill(jobs):
        while not saved.exists() and not any(job.done() for job in jobs):
            time.sleep(0.01)
        assert saved.exists(), [job.result().stdout for job in jobs]
        shell(hosts, RENTED, KILL, {"FOLDER": str(folders[1])})

    return kill


def test_a_run_over_the_vpn_resumes_from_a_copied_checkpoint_after_a_kill(folders_with_model):
    folders, lines = folders_with_model, [f"{line} {SMALL}" for line in OVER_VPN]
    saved, copied = (folder / "finetuned/checkpoint-120" for folder in folders)
    with joined_by_vpn() as hosts:
        kill = killing_second(hosts, folders, saved / "trainer_state.json")
        codes, printed = run_both(hosts, folders, lines, kill)
        assert all(codes) and not (folders[0] / "finetuned/config.json").exists(), printed
        shutil.copytree(saved, copied, dirs_exist_ok=True)
        codes, printed = run_both(hosts, folders, [f"{line} --resume" for line in lines])
    assert codes == [0, 0], "\n".join(printed)
    assert "AutoSGD took 120 steps" in printed[0]
    assert_gpt_is_saved(folders[0])


def test_a_program_that_broadcasts_its_checkpoint_resumes_from_the_first_disk(folders):
    lines = [re.sub(r"plain_trainer\.py.*", "plain_ddp.py", line) for line in OVER_VPN]
    checkpoint = folders[0] / "checkpoint.pt"
    with joined_by_vpn() as hosts:
        kill = killing_second(hosts, folders, checkpoint)
        codes, printed = run_both(hosts, folders, lines, kill)
        assert all(codes) and not (folders[0] / "model.pt").exists(), printed
        assert "another rank does not answer: it was killed" in printed[0]
        step = torch.load(checkpoint)["step"]
        codes, printed = run_both(hosts, folders, lines)
    assert codes == [0, 0], "\n".join(printed)
    assert f"AutoSGD took {300 - step} steps" in printed[0]
    assert f"rank 1 resumes after step {step}" in printed[1]
    assert_model_is_saved(folders)
