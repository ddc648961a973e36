"""What programs do with DDP gives DDP's result under ``wrap``, and works in local steps."""

from __future__ import annotations

import re

import pytest
import torch

from wrapped_jobs import PROGRAMS, SYNCHRONOUS, Job, fixed, run_forked

pytestmark = pytest.mark.long

HABITS = re.findall(r"^@habit\ndef (\w+)", (PROGRAMS / "habits.py").read_text(), re.MULTILINE)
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
        "local": job(fixed(period=4)),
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
def test_synchronous_steps_give_every_rank_the_state_that_ddp_gives(states, habit):
    for own, of_ddp in zip(states["synchronous"], states["ddp"], strict=True):
        assert distance(own[habit], of_ddp[habit]) < 1e-5


@pytest.mark.parametrize("habit", HABITS)
def test_local_steps_give_another_model_which_the_last_round_gives_to_all(states, habit):
    first, second = (of_rank[habit] for of_rank in states["local"])
    assert distance(first, states["ddp"][0][habit]) > 1e-5
    own = {name for name in first if any(it in name for it in OF_EACH_RANK.get(habit, ()))}
    differing = {name for name in first if not torch.equal(first[name], second[name])}
    assert differing == own


def test_collectives_of_the_program_work_beside_rounds_in_the_background(states):
    """The program checks their results."""
    own, of_ddp = (states[name][0]["own_collectives"] for name in ("background", "ddp"))
    assert 1e-4 < distance(own, of_ddp) < 0.1


@pytest.mark.parametrize("name", ["synchronous", "local"])
def test_every_wrapper_is_replaced_and_only_an_ignored_hook_is_worth_a_message(jobs, name):
    first, second = jobs[name].errors
    lines = [line for line in first.splitlines() if line.startswith("localsgd:")]
    others = [line for line in lines if not line.startswith("localsgd: AutoSGD ")]
    assert [line.split(",")[0] for line in others] == [
        "localsgd: DDP's communication hook is ignored"
    ]
    assert "localsgd:" not in second
