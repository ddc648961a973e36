"""``localsgd status``, ``export`` and ``replay``, and jobs that are processes."""

import json
import os
import shutil
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from click.testing import CliRunner
from safetensors.numpy import load, load_file

from localsgd import Arena, SharedDiLoCo, optim, run_threads, solo
from localsgd.cli import sites as commands
from localsgd.cli.commands import localsgd
from localsgd.sites import REPLAY, Folder
from released import shared_runs
from support.site_jobs import (
    assert_once_per_epoch,
    count_samples,
    finish,
    in_threads,
    puppet,
    simulated,
)
from support.watchdog import JOB_S, WAIT_S, run_program
from testbed.sites import Clock, run_together

LOCALSGD = [sys.executable, "-m", "localsgd.cli"]
# Prints each batch, and waits for a line from the test after the step in its second argument.
PROGRAM = """
import json, sys
import numpy as np
from localsgd import Arena, SharedDiLoCo, codecs, lr, optim, world

params = Arena({"w": np.zeros(120, np.float32)}, world())
inner = optim.AdamW(params, lr=0.1)
training = SharedDiLoCo(
    inner, sys.argv[1], 4, compress=codecs.E3M0(), rate=lr.cosine(120), lost_after_s=1, keep=True
)
for indices in training.batches(120, 2):
    params.grad["w"] += params["w"] / 8
    params.grad["w"][indices] -= float(sys.argv[3])
    training.step()
    batch = sum(world().collect(indices.tolist()), [])
    if world().rank == 0:
        print(json.dumps([training.site, batch]), flush=True)
        if training.steps == int(sys.argv[2]):
            sys.stdin.readline()
"""


def invoke(*arguments):
    return CliRunner().invoke(localsgd, [str(it) for it in arguments])


@simulated
def test_status_shows_progress_sites_and_loss_and_follows_until_the_end(tmp_path, monkeypatch):
    clock = Clock()
    sites = [puppet(Folder(tmp_path), clock, 120, lost_after_s=1.0) for _ in range(2)]
    for each, loss in zip(sites, (1.0, 2.0), strict=True):
        each._gradient = lambda _, each=each, loss=loss: each.training.record_loss(loss)
    run_together(sites, clock, lambda: sites[0].training.rounds == 1)
    ledger = sites[0].site.ledger
    first, second = (member.samples for member in ledger.members.values())
    lines = invoke("status", tmp_path).output.splitlines()
    loss = (first + 2 * second) / (first + second)
    assert lines[0].endswith(f"%: {first + second} of 120 samples in 1 rounds, loss {loss:.4g}")
    assert lines[2].startswith("site 2 on ") and f"1 rank: {second} samples merged" in lines[2]

    monkeypatch.setattr(commands.time, "sleep", lambda _: finish(sites[:1], clock))
    lines = invoke("status", tmp_path, "--follow").output.splitlines()
    assert "site 2 was lost" in lines and lines[-1].startswith("100.0 %: 120 of 120 samples")


@simulated
def test_export_writes_the_current_model_of_a_run_that_is_still_training(tmp_path):
    clock, path = Clock(), tmp_path / "model.safetensors"
    only = puppet(Folder(tmp_path / "run"), clock)
    run_together([only], clock, lambda: only.training.rounds == 3)
    ran = invoke("export", tmp_path / "run", path)
    assert ran.exit_code == 0, ran.output
    wanted = np.zeros(64)
    wanted[only.trained[1][: only.training.merged_samples]] = 1
    assert load_file(path)["seen"].tolist() == wanted.tolist()


@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o644), (0o077, 0o600)])
def test_an_exported_model_follows_the_umask(tmp_path, umask, mode):
    with SharedDiLoCo(optim.SGD(Arena({"w": np.zeros(4)}, solo()), lr=1.0), tmp_path) as training:
        next(training.batches(9, 1))
    before = os.umask(umask)
    try:
        invoke("export", tmp_path, tmp_path / "model")
    finally:
        os.umask(before)
    assert (tmp_path / "model").stat().st_mode & 0o777 == mode


def test_export_keeps_bfloat16(tmp_path):
    params = Arena({"w": np.array([[1.5, -2]], ml_dtypes.bfloat16)}, solo())
    with SharedDiLoCo(optim.SGD(params, lr=1.0), tmp_path) as training:
        next(training.batches(9, 1))
    invoke("export", tmp_path, tmp_path / "model")
    data = (tmp_path / "model").read_bytes()
    assert b'"dtype":"BF16","shape":[1,2]' in data and data.endswith(params["w"].tobytes())


def test_commands_say_in_one_line_what_is_wrong(tmp_path):
    count_samples(solo(), tmp_path / "run", 4, 2)
    for arguments, words in [
        (["status", tmp_path / "typo"], "typo has no run of SharedDiLoCo"),
        (["export", tmp_path / "run", tmp_path / "no/folder"], "there is no folder"),
        (["replay", tmp_path / "run", "train.py"], "must have keep=True"),
        (["status", "ftp://host/run"], "a bucket must be"),
    ]:
        ran = invoke(*arguments)
        assert ran.exit_code == 1 and words in ran.output and ran.output.count("\n") == 1
    assert not (tmp_path / "typo").exists()


def test_sites_are_replayed_bit_for_bit_and_another_program_is_noticed(tmp_path, monkeypatch):
    store, note = tmp_path / "run", tmp_path / "note"
    numbers = {}

    def job(ranks, **options):
        def body(comm):
            try:
                return shared_runs.train(comm, store, **options)
            except SystemExit:
                return None

        return run_threads(ranks, body, deadline_s=WAIT_S)[0]

    numbers[job(2, stop_after=9).site] = 2, {"stop_after": 9}
    for ranks, training in enumerate(in_threads(partial(job, 1), partial(job, 2)), 1):
        numbers.update({training.site: (ranks, {})} if training.steps else {})
    for number, (ranks, options) in numbers.items():
        monkeypatch.setenv(REPLAY, json.dumps([str(store), number, str(note)]))
        assert job(ranks, **options) is None and int(note.read_text()) >= 1
        note.unlink()
    with pytest.raises((ValueError, RuntimeError), match=f"of site {number} differs"):
        job(ranks, pull=0.3)
    assert not note.exists()


@pytest.mark.parametrize(
    "sample",
    sorted(Path(shared_runs.__file__).parent.glob("*/shared-run")),
    ids=lambda it: it.parent.name,
)
def test_a_released_run_is_exported_and_continued(sample, tmp_path):
    store = shutil.copytree(sample, tmp_path / "run")
    assert invoke("export", store, tmp_path / "model").exit_code == 0
    wanted = load((sample.parent / "shared-run.safetensors").read_bytes())
    np.testing.assert_equal(load_file(tmp_path / "model"), wanted)
    training = shared_runs.train(solo(), store)
    assert 0 < training.steps < shared_runs.STEPS and training.progress == 1


class Job:
    """``PROGRAM``, once it has taken some steps."""

    def __init__(self, folder, steps, ranks=1):
        launcher = [*LOCALSGD, "run", "-n", str(ranks)] if ranks > 1 else [sys.executable]
        self.process = subprocess.Popen(
            [*launcher, "train.py", "run", str(steps), "1"],
            cwd=folder,
            text=True,
            **dict.fromkeys(("stdin", "stdout"), subprocess.PIPE),
        )
        self.lines = [self.process.stdout.readline() for _ in range(steps)]

    def end(self, number=None):
        """Sends a signal, lets the job continue, and returns its exit code."""
        if number is not None:
            self.process.send_signal(number)
        with self.process:
            if number != signal.SIGKILL:
                self.process.stdin.write("\n")
                self.process.stdin.flush()
            self.lines += self.process.stdout.readlines()
            return self.process.wait(JOB_S)

    @property
    def trained(self):
        found = {}
        for site, batch in map(json.loads, self.lines):
            found.setdefault(site, []).extend(batch)
        return found


@pytest.mark.long
def test_a_run_survives_sigterm_and_sigkill_and_is_replayed_by_the_command(tmp_path):
    (tmp_path / "train.py").write_text(PROGRAM)
    preempted = Job(tmp_path, 6)
    assert preempted.end(signal.SIGTERM) == 75
    steps = len(preempted.lines)
    assert (
        steps <= 7 and f" {2 * steps} of 120 samples" in invoke("status", tmp_path / "run").output
    )
    killed = Job(tmp_path, 30)
    assert killed.end(signal.SIGKILL) == -signal.SIGKILL
    of_two = Job(tmp_path, 0, ranks=2)
    with of_two.process:
        of_two.lines = of_two.process.communicate(timeout=JOB_S)[0].splitlines()
    assert of_two.process.returncode == 0
    assert_once_per_epoch(tmp_path / "run", [it.trained for it in (preempted, killed, of_two)])

    ran = run_program([*LOCALSGD, "replay", "run", "train.py", "run", 0, 1], cwd=tmp_path)
    assert ran.returncode == 0 and ran.stderr.count("updates are equal to the record") >= 3
    ran = run_program([*LOCALSGD, "replay", "run", "train.py", "run", 0, 2], cwd=tmp_path)
    assert ran.returncode != 0 and "of site 1 differs from the record" in ran.stderr


@simulated
def test_a_copy_that_lacks_an_entry_is_refused_by_commands_and_jobs(tmp_path):
    clock = Clock()
    site = puppet(Folder(tmp_path), clock, keep=True)
    run_together([site], clock, lambda: site.training.rounds == 3)
    (tmp_path / "log/0000000002").unlink()
    for command in (["status"], ["export", tmp_path / "model"], ["replay", __file__]):
        found = invoke(command[0], tmp_path, *command[1:])
        assert found.exit_code and "log/0000000002 is missing" in found.output
    with pytest.raises(ValueError, match="log/0000000002 is missing"):
        puppet(Folder(tmp_path), clock, keep=True).turn()


JOINING = """
import os, signal, time
import numpy as np
from localsgd import Arena, SharedDiLoCo, optim
from localsgd.sites import Folder

class Endless(Folder):
    def get(self, key, most_bytes):
        os.kill(os.getpid(), signal.SIGTERM)
        training.averager.rule.site.client.stopped.wait()
        raise OSError("stopped")

training = SharedDiLoCo(optim.SGD(Arena({"w": np.zeros(2)}), lr=1.0), Endless("run"))
next(training.batches(8, 2))
"""


@pytest.mark.long
def test_a_job_that_has_not_joined_yet_ends_on_a_signal(tmp_path):
    assert run_program([sys.executable, "-c", JOINING], cwd=tmp_path).returncode == 75
