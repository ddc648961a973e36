"""Whole programs for DDP under ``localsgd wrap``, and what it says about them."""

from __future__ import annotations

import re
import shlex
import sys

import pytest
import torch

from localsgd.cli.wrapping import settings_in
from localsgd.torch.distributed.versions import SHARDING_TORCH, is_older
from support.watchdog import run_program
from support.wrapped_jobs import (
    PROGRAMS,
    REHEARSAL,
    SLOW_LINK,
    SYNCHRONOUS,
    WRAP,
    Job,
    assert_like_ddp,
    environment,
    fixed,
    results_in,
    run_forked,
)

# The first test waits for all jobs.
pytestmark = [pytest.mark.long, pytest.mark.limit_s(1200)]

MODES = {"ddp": {}, "synchronous": SYNCHRONOUS, "local": SLOW_LINK}
# wrap says why it leaves these to torch, which trains them as ever.
LEFT_TO_TORCH = {
    "zero": "a ZeroRedundancyOptimizer sends all parameters in every step: use its",
    "without_optimizer": "no optimizer has its parameters: train them with one of torch.optim",
    "averages_by_hand": "the program trains without calling it",
    "group_of_one": "its process_group has 1 of 2 ranks",
    "unknown_ddp": "in torch 3.0.0, DistributedDataParallel lacks _remove_autograd_hooks: upgrade",
}
TROUBLES = (
    *("without_ddp", "fsdp", "one_rank_unwrapped", "stops_early", "waits_in_every_step"),
    *("pretrained", "one_rank_resumes", "ranks_resume_at_different_steps", *LEFT_TO_TORCH),
    *("lowers_its_own_rate", "fsdp1", "is_killed", "resumes_with_sgd_at_other_rates"),
)


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    """All jobs that need no launcher, by name; those with the same folder continue each other."""
    root, plain, wrapped, later = tmp_path_factory.mktemp("programs"), {}, {}, {}

    def add(name, folder, variables, *words, to=None):
        to = to if to is not None else wrapped if variables else plain
        to[name] = Job([*words], root / folder, variables)

    for mode, variables in MODES.items():
        add(f"scaler {mode}", f"scaler-{mode}", variables, "scaler_and_overflow.py")
        add(f"first {mode}", mode, variables, "own_loop_resumes.py", "2")
        add(f"resumed {mode}", mode, variables, "own_loop_resumes.py", "4")
    add("before wrap", "to-wrap", {}, "own_loop_resumes.py", "2")
    add("to wrap", "to-wrap", SYNCHRONOUS, "own_loop_resumes.py", "4")
    add("before ddp", "to-ddp", SYNCHRONOUS, "own_loop_resumes.py", "2")
    add("to ddp", "to-ddp", {}, "own_loop_resumes.py", "4", to=later)
    add("long period", "long", fixed(period=50), "own_loop_resumes.py", "2")
    for name in TROUBLES:
        add(name, name, fixed(period=4), "troubles.py", name)
    for name in LEFT_TO_TORCH:
        add(f"{name} ddp", f"{name}-ddp", {}, "troubles.py", name)
    for group in (plain, wrapped, later):
        run_forked([*group.values()], wrapped=group is wrapped)
    return {**plain, **wrapped, **later}


def line_of(comment):
    lines = (PROGRAMS / "troubles.py").read_text().splitlines()
    (number,) = (number for number, line in enumerate(lines, 1) if line.endswith(comment))
    return f"troubles.py:{number}"


@pytest.mark.parametrize("program", ["scaler", "resumed"])
@pytest.mark.ci
def test_a_program_gives_the_weights_of_ddp_and_learns_in_local_steps(jobs, program):
    assert_like_ddp(*(jobs[f"{program} {mode}"].results() for mode in MODES))


def test_so_does_a_subclass_in_spawned_processes(tmp_path):
    def result(*prefix, **variables):
        command = [*prefix, sys.executable, PROGRAMS / "spawned_subclass.py"]
        (tmp_path / "meet").unlink(missing_ok=True)
        ended = run_program(command, cwd=tmp_path, env=environment(**variables))
        assert ended.returncode == 0, ended.stderr
        assert ended.stderr.count("AutoSGD took 128 steps") == bool(prefix)
        return results_in(tmp_path, ended.stderr)

    assert_like_ddp(
        result(), result(*WRAP, "--settings", "{}"), result(*WRAP, "--local-steps", **REHEARSAL)
    )


@pytest.mark.parametrize("name", ["to wrap", "to ddp"])
@pytest.mark.ci
def test_a_checkpoint_resumes_on_the_other_side(jobs, name):
    own, of_ddp = jobs[name].result(), jobs["resumed ddp"].result()
    assert (own["weights"] - of_ddp["weights"]).abs().max() < 1e-5


@pytest.mark.ci
def test_rank_0_says_what_was_replaced_and_what_that_did(jobs):
    """676 parameters of 4 bytes in 64 steps are 173 kB; headers and a first copy add to that."""
    first, second = jobs["first synchronous"].errors
    start, end = first.splitlines()
    assert start == (
        "localsgd: AutoSGD has replaced the DDP of Sequential, with 676 trained parameters, for 2 "
        "workers on 2 hosts. Until gradients are compressed, DDP still averages them"
    )
    assert re.fullmatch(
        r"localsgd: AutoSGD took 64 steps, in the end with synchronous steps. This host sent 17\d "
        r"kB, where DDP sends 173 kB. Rank 0 waited for [1-9]\d?% of the time",
        end,
    )
    assert second == ""
    assert re.search(r"a round in \d bits? .* sent \d(\.\d+)? kB, ", jobs["first local"].said)


@pytest.mark.ci
def test_work_that_was_never_merged_is_named_with_a_remedy(jobs):
    said = jobs["long period"].said
    assert "the last 14 of 64 steps of the other workers were never merged" in said
    assert "add the entry 64: {} to this run's --settings" in said
    assert "never merged" not in jobs["first local"].said


@pytest.mark.ci
def test_weights_that_all_ranks_have_are_not_sent_at_the_start(jobs):
    job = jobs["pretrained"]
    assert "sent [10]" in job.said
    assert torch.equal(job.result("state-0.pt")["bias"], job.result("state-1.pt")["bias"])


@pytest.mark.parametrize("name", LEFT_TO_TORCH)
@pytest.mark.ci
def test_a_wrapper_that_cannot_be_replaced_stays_torchs_with_a_reason(jobs, name):
    assert jobs[name].said.count(LEFT_TO_TORCH[name]) == 1
    assert "no DDP was replaced" in jobs[name].said
    own, of_ddp = (jobs[it].result("state-0.pt") for it in (name, f"{name} ddp"))
    assert all(torch.equal(own[key], of_ddp[key]) for key in of_ddp)


@pytest.mark.parametrize(
    ("name", "reason"),
    [("without_ddp", "trains without Distributed"), ("fsdp", "with FSDP"), ("fsdp1", "with FSDP")],
)
@pytest.mark.ci
def test_a_program_without_ddp_is_told_so(jobs, name, reason):
    if name.startswith("fsdp") and is_older(torch.__version__, SHARDING_TORCH):
        pytest.skip("FSDP of this torch needs a GPU")
    assert jobs[name].codes == [0, 0]
    assert len(re.findall(f"nothing is wrapped, since .*{reason}", jobs[name].said)) == 1


@pytest.mark.ci
def test_a_rank_that_is_not_wrapped_is_named(jobs):
    job = jobs["one_rank_unwrapped"]
    assert job.codes[0] == 1
    assert "all ranks must be wrapped, got rank 1 with torch's own DDP" in job.errors[0]


@pytest.mark.parametrize(
    ("name", "found"),
    [
        ("one_rank_resumes", "with a state on rank 0, but a new one on rank 1"),
        ("ranks_resume_at_different_steps", "at step 2 on rank 1, but at step 1 on rank 0"),
        ("resumes_with_sgd_at_other_rates", "with another state and rate on rank 1 than on rank 0"),
    ],
)
@pytest.mark.ci
def test_ranks_that_have_loaded_different_checkpoints_are_refused(jobs, name, found):
    assert jobs[name].codes == [1, 1]
    assert all(f"got an optimizer {found}: copy the" in it for it in jobs[name].errors)
    assert "no DDP was replaced" not in jobs[name].said


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("resumes_with_sgd", "all continue from those of rank 0. If they have loaded checkpoints"),
        ("resumes_with_other_scales", "they skip a step and take the least scale"),
    ],
)
@pytest.mark.ci
def test_states_that_may_be_of_the_same_local_step_are_made_equal(tmp_path, name, message):
    run_forked([job := Job(["troubles.py", name], tmp_path, SYNCHRONOUS)], wrapped=True)
    first, second = (job.result(f"state-{rank}.pt") for rank in "01")
    assert all(torch.equal(first[name], second[name]) for name in first)
    assert message in job.said


@pytest.mark.ci
def test_a_killed_rank_is_called_that(jobs):
    assert jobs["is_killed"].codes == [1, -9]
    assert "another rank does not answer: it was killed" in jobs["is_killed"].said


@pytest.mark.ci
def test_a_wrapped_job_does_not_import_other_ways_to_train(jobs):
    (imported,) = re.findall("imported (.*)", jobs["lowers_its_own_rate"].errors[0])
    assert "wrap" in imported and not {"decoupled", "sites", "gossip", "simulate"} & {
        *imported.split()
    }


@pytest.mark.ci
def test_learning_rates_that_drift_apart_are_named(jobs):
    assert jobs["lowers_its_own_rate"].codes == [0, 0]
    assert jobs["lowers_its_own_rate"].said.count("ranks have different learning rates") == 1
    assert "different learning rates" not in jobs["first local"].said


@pytest.mark.ci
def test_a_rank_that_stops_early_ends_the_job_with_the_cause(jobs):
    job = jobs["stops_early"]
    assert job.codes == [1, 0]
    assert re.search(
        "RuntimeError: .*rank 1.* a program that stops early.* its clock", job.errors[0]
    )


def test_so_does_one_that_then_waits_in_a_collective(tmp_path):
    job = Job(["troubles.py", "stops_early_and_waits"], tmp_path, fixed(period=4))
    run_forked([job], wrapped=True)
    assert job.codes == [1, 1]
    assert re.search(
        rf"rank 1 waits after 16 steps in barrier\(\) at \S+{line_of('of the wait')}, and rank 0 "
        "waits in the round of step 20. .* a program that stops early",
        job.said,
    )


@pytest.mark.ci
def test_one_warning_names_the_line_at_which_local_steps_wait(jobs):
    found = re.findall(
        r"own collectives, most of all at \S+/(\S+)\.", jobs["waits_in_every_step"].said
    )
    assert found == [line_of("of the mean")]


def test_localsgd_run_gives_the_variables_of_torchrun_and_logs_a_flag_to_paste():
    """Each step of this tiny model waits for its gradients, so AutoSGD soon chooses."""
    run = [*WRAP[:-1], "run", "--wrap", "--waiting", "0.01", "-n", "2", "--layout", "1+1"]
    ended = run_program([*run, PROGRAMS / "under_localsgd_run.py"], env=environment())
    assert ended.returncode == 0, ended.stderr
    assert sorted(ended.stdout.splitlines()) == [f"rank {n} is local rank {n}" for n in "01"]
    flag, text = shlex.split(re.findall(r"To repeat this run:\n(.*)", ended.stderr)[-1])
    assert flag == "--settings" and isinstance(settings_in(text), dict)
