"""Unchanged programs with DeepSpeed's ZeRO, and a Trainer, under ``wrap --shard-per-host``."""

from functools import partial

import pytest

from support.sharded_jobs import PERIOD_2, assert_close, assert_learns, assert_refused, figures

pytestmark = [pytest.mark.ci, pytest.mark.limit_s(1200)]
# In fewer steps, outer momentum has not yet made up for the lower rate.
STEPS = "45"
STAGES = "zero1", "zero2", "zero3", "offloaded_zero2", "offloaded_zero3"
run = partial(figures, imports=["support.cpu_deepspeed", "transformers.trainer", "peft"])


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("zero")


@pytest.fixture(scope="module")
def plain(folder):
    return run(folder / "plain", "plain", "zero1", "engines", "trainer", STEPS=STEPS)[0]


@pytest.fixture(scope="module")
def exact(folder):
    return run(folder / "exact", "exact", *STAGES, "engines", "trainer", STEPS=STEPS)


@pytest.fixture(scope="module")
def local(folder):
    return run(folder / "local", "local", *STAGES, STEPS=STEPS)


@pytest.fixture(scope="module")
def after_round(folder):
    return run(folder / "round", "local", "engines", "trainer", "zero_errors", **PERIOD_2)


def test_each_stage_equals_the_plain_run_and_learns_in_local_steps(plain, exact, local):
    for name in STAGES:
        for of_host in exact:
            assert_close(of_host[name], plain["zero1"])
        assert_learns(local[0][name], plain["zero1"])


def test_a_checkpoint_of_local_steps_resumes(folder, local):
    resumed = run(folder / "local", "exact", "zero2", "zero3", STEPS="9")
    for host in range(2):
        # With separate disks each host loads its own model, and with one folder the first one's.
        assert resumed[host]["zero2"]["loaded"].equal(local[host]["zero2"]["weights"])
        assert resumed[host]["zero3"]["loaded"].equal(local[0]["zero3"]["weights"])
    assert resumed[0]["zero2"]["weights"].equal(resumed[1]["zero2"]["weights"])


def test_deepspeeds_converter_gives_the_first_hosts_model(local):
    for name in STAGES[1:]:
        assert local[0][name]["converted"].equal(local[0][name]["weights"])


def test_gathered_parameters_cross_the_link_after_a_write_but_not_after_saving(local):
    first, second = (of_host["zero3"] for of_host in local)
    assert (second["written"] == 5).all() and not first["weights"].equal(second["weights"])


def test_before_an_engine_exists_all_hosts_read_what_rank_0_has_drawn_or_loaded(exact):
    first, second = (of_host["zero3"] for of_host in exact)
    assert first["drawn"].equal(second["drawn"]) and first["read early"] and second["read early"]


def test_lora_summed_gradients_and_a_trainer_with_fsdp2_equal_the_plain_run(plain, exact):
    for of_host in exact:
        assert_close(of_host["trainer"], plain["trainer"])
        for name in ("lora", "sum"):
            assert_close(of_host["engines"][name], plain["engines"][name])


def test_bfloat16_equals_the_plain_run_to_its_8_bits(plain, exact):
    for name in ("bf16 2", "bf16 3"):
        for key, expected in plain["engines"][name].items():
            assert (exact[1]["engines"][name][key] - expected).norm() < 2**-8 * expected.norm()


def test_a_round_reaches_the_model_of_each_engine_and_of_a_trainer(after_round):
    first, second = ({**it["engines"], "trainer": it["trainer"]} for it in after_round)
    for name in first:
        assert first[name]["weights"].equal(second[name]["weights"]), name
        assert not first[name]["norms"].equal(second[name]["norms"]), name


def test_what_cannot_work_is_refused(after_round):
    remedies = (
        *("use bf16", "instead of nvme", "remove ratio", "zero_hpz_partition_size", "quantized"),
        *("stage 2", "expert", "pipeline", "tensor"),
    )
    for of_host in after_round:
        assert_refused(of_host["zero_errors"], remedies)
