"""Local steps with the rule's outer momentum do not ruin what trains with DDP.

The programs run under ``wrap``, and ported to ``AutoSGD`` and to accelerate with ``attach``.
"""

from __future__ import annotations

import re
from functools import cache

import pytest

from localsgd.tuning.forecast import Trainee, best_local, slow_link
from support.wrapped_jobs import PROGRAMS, SLOW_LINK, Job, fixed, run_forked, run_ported

# The first test waits for all jobs.
pytestmark = [pytest.mark.long, pytest.mark.limit_s(1200)]

NAMES = re.findall(r"^@program\ndef (\w+)", (PROGRAMS / "interventions.py").read_text(), re.M)
# It ends its job.
NAMES.remove("trust_region")
# All programs together need about three minutes of processor time.
LIMIT_S = 900
MARKS = {"wrap": pytest.mark.ci, "AutoSGD": (), "attach": ()}
WAYS = [pytest.param(way, marks=marks) for way, marks in MARKS.items()]
# With the others, NaN is an error, a new optimizer must be wrapped, its step takes only a closure,
# and masks must be equal.
ONLY_WRAPPED = {
    *("recovery_from_nan", "nan_on_one_host", "master_weights_later"),
    *("optimizer_that_takes_the_loss", "pruned_by_torch"),
}
RESTARTED = {
    *("relora", "checkpoint_after_spike", "search_for_rate", "shrink_and_perturb"),
    *("lookahead_by_hand", "best_model_then_unfrozen", "recovery_from_nan", "nan_on_one_host"),
    *("switch_to_average", "reptile", "lottery_ticket"),
}
UNDONE = "has undone the last rounds in parameter 'weight'"
HAS_COPY = "keeps a copy of the weights"
# What the programs are told that go back to averaging gradients.
CAUSES = {
    "dual_averaging": f"DualAveraging {HAS_COPY}",
    "lookahead_in_optimizer": f"Lookahead {HAS_COPY}",
    "master_weights": f"WithMasters {HAS_COPY}",
    "master_weights_later": f"WithMasters {HAS_COPY}",
    "masters_in_attribute": f"MastersInAttribute {HAS_COPY}",
    "optimizer_that_communicates": "ByOwner communicates in its step",
    "optimizer_that_communicates_sometimes": "Occasional communicates in its step",
}
# Without the other host, the error stays above 0.6. In the first four, each host keeps a part of
# the model that no round reaches, such as merged adapters. binary_connect has 0.06 with DDP.
LIMITS = {
    **dict.fromkeys(["relora", "lookahead_by_hand", "reptile", "switch_to_average"], 0.3),
    "binary_connect": 0.15,
}


def run(folder, variables, *names, hosts="2"):
    job = Job(["interventions.py", *names], folder, variables, hosts)
    run_forked([job], wrapped=True, limit_s=LIMIT_S)
    return job


def names_for(way):
    return [name for name in NAMES if way == "wrap" or name not in ONLY_WRAPPED]


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    return run(tmp_path_factory.mktemp("interventions"), SLOW_LINK, *NAMES)


@pytest.fixture(scope="module")
def jobs(job, tmp_path_factory):
    @cache
    def of_way(way):
        folder = tmp_path_factory.mktemp(way)
        return (
            job
            if way == "wrap"
            else run_ported(way, "interventions", names_for(way), folder, limit_s=LIMIT_S)
        )

    return of_way


def of_ranks(job, name, figure):
    return [job.result(f"figures-{rank}.pt")[name][figure] for rank in range(len(job.codes))]


def said_in(job, name):
    return job.errors[0].partition(f"== {name}\n")[2].partition("== ")[0]


@pytest.mark.parametrize(
    ("way", "name"),
    [pytest.param(way, name, marks=MARKS[way]) for way in MARKS for name in names_for(way)],
)
def test_rank_0_learns_what_only_the_other_host_sees(jobs, way, name):
    assert of_ranks(jobs(way), name, "error")[0] < LIMITS.get(name, 0.05)


def test_it_also_does_at_a_cautious_learning_rate(tmp_path):
    """The measured errors are 0.081 after the spike, and up to 0.052 for the usual programs."""
    job = run(tmp_path, {**SLOW_LINK, "LEARNING_RATE": "0.02"}, *NAMES)
    limits = LIMITS | {"checkpoint_after_spike": 0.083}
    errors = {name: of_ranks(job, name, "error")[0] for name in NAMES}
    assert {name: it for name, it in errors.items() if not it < limits.get(name, 0.053)} == {}


def test_with_given_settings_the_check_of_rounds_finds_copies_of_the_weights(tmp_path):
    pulled = "pulls parameter 'weight' back to its own copy"
    seen = {"dual_averaging": pulled, "lookahead_in_optimizer": pulled, "master_weights": UNDONE}
    job = run(tmp_path, fixed(period=8, bits=2, delay=2, direct=True), *seen)
    for name, words in seen.items():
        assert words in said_in(job, name) and of_ranks(job, name, "error")[0] < 0.05
    assert "in the end with synchronous steps." in job.said


@pytest.mark.ci
def test_it_does_not_without_rounds(tmp_path):
    job = run(tmp_path, fixed(period=1000), "decay_by_hand")
    assert of_ranks(job, "decay_by_hand", "error")[0] > 0.6


@pytest.mark.parametrize("way", WAYS)
def test_rounds_start_again_only_after_large_writes_and_nan(jobs, way):
    restarted = {name for name in NAMES if "rounds start again" in said_in(jobs(way), name)}
    assert restarted == RESTARTED.intersection(names_for(way))


@pytest.mark.ci
def test_nan_does_not_reach_the_other_host(job):
    assert of_ranks(job, "nan_on_one_host", "has_seen_nan") == [True, False]
    assert "the weights of rank 0 had NaN" in said_in(job, "nan_on_one_host")


@pytest.mark.parametrize("way", WAYS)
def test_only_programs_in_which_rounds_do_not_hold_go_back_to_gradients(jobs, way):
    for name in names_for(way):
        said = said_in(jobs(way), name)
        assert said.count("workers average their gradients in every") == (name in CAUSES), name
        assert CAUSES.get(name, "") in said


@pytest.mark.parametrize("way", WAYS)
def test_workers_are_then_equal(jobs, way):
    first, second = of_ranks(jobs(way), "masters_in_attribute", "weights")
    assert first == second
    warned = {name for name in NAMES if "parameters differ" in said_in(jobs(way), name)}
    assert not warned


def test_a_trust_region_is_refused_since_it_also_cuts_short_each_step_to_the_mean(tmp_path):
    job = run(tmp_path, SLOW_LINK, "trust_region")
    assert f"the program or Adam {UNDONE}" in job.errors[0]
    assert all(job.codes) and all("cannot take local steps" in said for said in job.errors)


def test_an_optimizer_that_communicates_gets_the_bits_of_ddp_with_given_settings(tmp_path):
    name = "optimizer_that_communicates"
    job = run(tmp_path / "wrapped", fixed(period=8), name)
    # Each program seeds its own generator.
    run_forked([ddp := Job(["interventions.py", name], tmp_path)], wrapped=False)
    assert of_ranks(job, name, "weights") == of_ranks(ddp, name, "weights")


@pytest.mark.parametrize("way", WAYS)
def test_an_optimizer_takes_only_the_programs_steps_and_keeps_what_it_writes(jobs, way):
    assert of_ranks(jobs(way), "optimizer_without_rate", "count") == [120, 120]
    assert of_ranks(jobs(way), "optimizer_with_history", "norms") == [120, 120]


@pytest.mark.parametrize(
    ("name", "figure"),
    [("master_weights_later", "weights"), ("schedule_free", "z"), ("frozen_later", "bias")],
)
@pytest.mark.ci
def test_ranks_agree_on(job, name, figure):
    first, second = of_ranks(job, name, figure)
    assert first == second


@pytest.mark.ci
def test_all_ranks_get_the_buffers_of_rank_0(job):
    assert of_ranks(job, "codebook", "codes") == of_ranks(job, "codebook", "drawn")[:1] * 2
    assert of_ranks(job, "pruned_by_torch", "masked") == [120, 120]


@pytest.mark.parametrize("way", WAYS)
def test_rounds_leave_what_the_optimizer_leaves(jobs, way):
    job = jobs(way)
    assert of_ranks(job, "pruned_zeros", "masked") == [120, 120]
    assert of_ranks(job, "rate_of_zero", "has_moved") == [False, False]
    assert of_ranks(job, "clamp_in_hook", "least") == [0, 0]
    assert of_ranks(job, "frozen_later", "later") == of_ranks(job, "frozen_later", "bias")


def test_blocking_rounds_between_unequal_hosts_are_protected_too(tmp_path):
    names = "checkpoint_after_spike", "nan_on_one_host", "pruned_zeros"
    setting = fixed(period=8, bits=2, outer_momentum=0.6, beta1=0.5)
    job = run(tmp_path, setting, *names, hosts="2+1")
    assert all(max(of_ranks(job, name, "error")) < 0.05 for name in names)
    assert of_ranks(job, "nan_on_one_host", "has_seen_nan") == [True, True, False]
    assert of_ranks(job, "pruned_zeros", "masked") == [120] * 3


def test_sam_keeps_rounds_that_fall_on_its_discards_and_the_check_notices_if_not(tmp_path):
    name = "sharpness_aware_later"
    # The period must stay even, so that all rounds fall on discards.
    trainee = Trainee(workers=2, hosts=2)
    setting = fixed(**best_local(slow_link(trainee), trainee, 0.1).options())
    jobs = [
        Job(["erased_rounds.py", it, name], tmp_path / it, setting) for it in ("defers", "writes")
    ]
    run_forked(jobs, wrapped=True)
    deferred, written = jobs
    assert of_ranks(deferred, name, "error")[0] < 0.05
    assert "average their gradients" not in deferred.said and "start again" not in deferred.said
    # The first round ends in a restart. The four after it arrive in steps 20, 28, 36 and 44.
    assert UNDONE in written.said and "from step 45 on" in written.said


def test_wrap_soon_stops_counting_the_discards_of_sam(tmp_path):
    """5 plain steps, 120 with SAM, and the discards before the first 16 of these."""
    assert "took 141 steps" in run(tmp_path, SLOW_LINK, "sharpness_aware_later").said
