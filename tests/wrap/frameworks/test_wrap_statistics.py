"""TRL's trainers under ``localsgd wrap``, against the same job with real gathers."""

import json
from functools import cache

import pytest
import torch
from transformers import AutoModelForCausalLM

from support.wrapped_jobs import SYNCHRONOUS, Job, run_forked
from tools.small_models import write_language_model

# The first log covers synchronous, local, synchronous and local steps.
SETTINGS = {1: {"period": 2}, 3: {}, 4: {"period": 2}}


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    """Returns the job with real gathers and the one with local steps, for a case."""
    root = tmp_path_factory.mktemp("statistics")
    write_language_model(root / "model", width=16)
    modes = {"real": SYNCHRONOUS, "local": {"LOCALSGD_WRAP": json.dumps({"settings": SETTINGS})}}
    imports = ["trl.trainer.sft_trainer", "trl.trainer.dpo_trainer"]

    @cache
    def of_case(case):
        words = ["trl_statistics.py", root / "model", case]
        pair = [Job(words, root / f"{case}-{mode}", modes[mode], "2+1") for mode in modes]
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("HF_HUB_OFFLINE", "1")
            run_forked(pair, wrapped=True, imports=imports)
        return pair

    return of_case


@pytest.mark.parametrize("case", [pytest.param("sft", marks=pytest.mark.ci), "dpo"])
def test_logs_and_checkpoints_have_the_statistics_of_real_gathers(jobs, case):
    real, local = (job.result(f"{case}-0.pt") for job in jobs(case))
    assert local["saved"] == real["saved"]
    # SFT divides its loss by the tokens of a host.
    differing = {"grad_norm", *["loss", "train_loss"] * (case == "sft")}
    for wanted, found in zip(real["log"], local["log"], strict=True):
        assert found.keys() == wanted.keys()
        for name in () if "alone" in found else wanted.keys() - differing:
            if not name.endswith(("runtime", "per_second")):
                # Sums of float32 in another order.
                assert found[name] == pytest.approx(wanted[name], rel=1e-6, abs=1e-6), name


@pytest.mark.parametrize(
    ("case", "of_subclass"), [pytest.param("sft", 2, marks=pytest.mark.ci), ("dpo", 0)]
)
def test_only_synchronous_steps_evaluations_and_other_code_gather(jobs, case, of_subclass):
    real, local = (job.result(f"{case}-0.pt")["gathers"] for job in jobs(case))
    assert local[0] == local[3] == real[0] > 10
    assert {local[step] for step in (2, 4, 5, 6, 7, 9, 10, 11)} == {of_subclass}
    assert local[8] - of_subclass == real[8] - real[0] > 0


@pytest.mark.parametrize(("step", "ranks"), [(3, [0, 1, 2]), (4, [0, 1]), (4, [2]), (8, [0, 1])])
@pytest.mark.ci
def test_the_loss_is_the_mean_over_the_tokens_of_ranks_that_average_gradients(jobs, step, ranks):
    model = AutoModelForCausalLM.from_pretrained(jobs("sft")[1].folder / "model")
    found = [jobs("sft")[1].result(f"sft-{rank}.pt") for rank in ranks]
    batches = [batch for it in found for batch in it["batches"][step]]
    tokens = sum((it["labels"][:, 1:] != -100).sum() for it in batches)
    sum(model(**it, num_items_in_batch=tokens).loss for it in batches).backward()
    torch.testing.assert_close(found[0]["gradients"][step], model.model.norm.weight.grad)


@pytest.mark.ci
def test_all_ranks_have_the_same_estimate_of_the_tokens_between_logs(jobs):
    first, *others = (jobs("sft")[1].result(f"sft-{rank}.pt")["seen"] for rank in range(3))
    assert others == [first, first]
    assert first[6:] == pytest.approx(jobs("sft")[0].result("sft-0.pt")["seen"][6:], rel=0.1)


def test_hosts_with_different_versions_keep_gathering(jobs):
    real, local = jobs("versions")
    assert local.result("versions-0.pt")["gathers"] == real.result("versions-0.pt")["gathers"]
    assert "the hosts have different versions: install transformers" in local.said
