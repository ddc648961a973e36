"""What programs do with DDP gives DDP's result under ``wrap``, and works in local steps."""

from __future__ import annotations

import json
import re

import pytest
import torch

from support.wrapped_jobs import PROGRAMS, SYNCHRONOUS, Job, fixed, run_forked, run_ported

# The first test waits for all jobs.
pytestmark = [pytest.mark.long, pytest.mark.limit_s(1200)]

HABITS = re.findall(r"^@habit\ndef (\w+)", (PROGRAMS / "habits.py").read_text(), re.MULTILINE)
# The others are about DDP's options and objects, or need a change that docs/pytorch.md lists, as
# skip_step() for the model's zero_grad().
PORTABLE = [
    *("accumulation", "unused_parameters", "checkpoints", "join"),
    *("teacher_that_is_never_trained", "gan", "fused_optimizer_with_scaler"),
    *("plateau_of_each_rank", "own_collectives"),
]
# The entries that differ between ranks after a last round with exact means, by a part of the name.
OF_EACH_RANK = {
    "buffers": ("running_",),
    "own_buffers": ("running_", "center"),
    "parameters_of_each_rank": ("2.bias", "1.weight", "1.bias"),
    # The round comes between the steps of the two optimizers.
    "two_optimizers": ("2.",),
}


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    def job(variables=None, *names):
        return Job(["habits.py", *names], tmp_path_factory.mktemp("habits"), variables or {})

    wrapped = {
        "synchronous": job(SYNCHRONOUS),
        "few bits": job(fixed(bits=2)),
        "local": job(fixed(period=4)),
        "no rounds": job(fixed(period=1000), "accumulation"),
        "background": job(fixed(period=4, bits=8, fragments=2, delay=2), "own_collectives", "gan"),
    }
    run_forked([ddp := job()], wrapped=False)
    run_forked([*wrapped.values()], wrapped=True)
    return {"ddp": ddp, **wrapped}


@pytest.fixture(scope="module")
def states(jobs):
    """By job and rank, the state of each habit's model."""
    return {name: [job.result(f"states-{it}.pt") for it in "01"] for name, job in jobs.items()}


def distance(first, second):
    assert first.keys() == second.keys()
    return max((first[name] - second[name]).abs().max() for name in first)


@pytest.mark.parametrize("habit", HABITS)
@pytest.mark.ci
def test_synchronous_steps_give_every_rank_the_bits_that_ddp_gives(states, habit):
    for own, of_ddp in zip(states["synchronous"], states["ddp"], strict=True):
        assert distance(own[habit], of_ddp[habit]) == 0


@pytest.mark.parametrize("habit", HABITS)
@pytest.mark.ci
def test_gradients_in_2_bits_are_rounded_and_give_about_the_model_of_ddp(states, habit):
    """Ranks differ only where they do under DDP."""
    assert differing_in(states["few bits"], habit) == differing_in(states["ddp"], habit)
    own, of_ddp = (movement(states, name, habit) for name in ("few bits", "ddp"))
    # One host's error in one step is about 0.35.
    assert 0.01 < (own - of_ddp).norm() / of_ddp.norm() < 0.25
    assert learned_from_other_host(states, "few bits", habit) > 0.9


def differing_in(of_ranks, habit):
    first, second = (of_rank[habit] for of_rank in of_ranks)
    return {name for name in first if not torch.equal(first[name], second[name])}


def movement(states, name, habit):
    """Of the first matrix on rank 0."""
    first = states["ddp"][0]["untrained"]["0.weight"]
    return [it for it in states[name][0][habit].values() if it.shape == first.shape][-1] - first


@pytest.mark.parametrize("habit", HABITS)
@pytest.mark.ci
def test_local_steps_give_another_model_which_the_last_round_gives_to_all(states, habit):
    first = states["local"][0][habit]
    assert distance(first, states["ddp"][0][habit]) > 1e-5
    own = {name for name in first if any(it in name for it in OF_EACH_RANK.get(habit, ()))}
    assert differing_in(states["local"], habit) == own


def learned_from_other_host(states, name, habit):
    """How far rank 0 has moved the weights of the input that it never sees, relative to DDP."""
    own, of_ddp = (movement(states, job, habit)[:, -1] for job in (name, "ddp"))
    return own @ of_ddp / of_ddp.square().sum()


@pytest.mark.parametrize("habit", HABITS)
@pytest.mark.ci
def test_in_local_steps_rank_0_learns_what_only_the_other_host_sees(states, habit):
    """Adam gives such weights half of its step, and clipping each rank's gradient shortens it."""
    assert learned_from_other_host(states, "local", habit) > 0.3


@pytest.mark.parametrize("way", ["AutoSGD", "attach"])
def test_it_does_so_in_a_ported_program_too(states, way, tmp_path):
    job = run_ported(way, "habits", PORTABLE, tmp_path, {0: {"period": 4}})
    states = {**states, way: [job.result(f"states-{rank}.pt") for rank in range(2)]}
    for habit in PORTABLE:
        assert learned_from_other_host(states, way, habit) > 0.3, habit
    assert "start again" not in job.said and "average their gradients" not in job.said


@pytest.mark.ci
def test_it_does_not_without_rounds(states):
    assert learned_from_other_host(states, "no rounds", "accumulation") == 0


@pytest.mark.ci
def test_a_join_of_two_hosts_with_two_ranks_can_switch_and_ends_with_one_model(tmp_path):
    settings = {"LOCALSGD_WRAP": json.dumps({"settings": {2: {"bits": 8}, 4: {"period": 4}}})}
    run_forked([job := Job(["habits.py", "join"], tmp_path, settings, "2+2")], wrapped=True)
    first, *others = (job.result(f"states-{rank}.pt")["join"] for rank in range(4))
    assert all(distance(first, other) == 0 for other in others)
    assert "took 32 steps, in the end with a round every 4 steps" in job.said


@pytest.mark.ci
def test_collectives_of_the_program_work_beside_rounds_in_the_background(states):
    """The program checks their results."""
    own, of_ddp = (states[name][0]["own_collectives"] for name in ("background", "ddp"))
    assert 1e-4 < distance(own, of_ddp) < 0.1


@pytest.mark.parametrize("name", ["synchronous", "local"])
@pytest.mark.ci
def test_every_wrapper_is_replaced_and_only_an_ignored_hook_is_worth_a_message(jobs, name):
    first, second = jobs[name].errors
    lines = [line for line in first.splitlines() if line.startswith("localsgd:")]
    # On a busy machine, the program's own collectives do wait.
    usual = ("localsgd: AutoSGD ", "localsgd: local steps wait for")
    others = [line for line in lines if not line.startswith(usual)]
    expected = ["localsgd: DDP's communication hook is ignored"] * (name == "local")
    assert [line.split(",")[0] for line in others] == expected
    assert "localsgd:" not in second
