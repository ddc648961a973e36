"""The ranks of a host divide the copies of a round among them, which changes no bit."""

import json

import pytest

from support.wrapped_jobs import Job, fixed, run_forked

ROUNDS = {"period": 2, "outer_momentum": 0.5, "short_flush": True}
SETTINGS = {
    1: {**ROUNDS, "bits": 1, "direct": True, "fragments": 2, "delay": 1},
    13: {**ROUNDS, "bits": 2, "delay": 1},
    17: {**ROUNDS, "bits": 8, "direct": True},
    21: ROUNDS,
}


@pytest.mark.parametrize(
    ("hosts", "dtype", "width"),
    [
        ("2+2", "float32", 31),
        pytest.param("3+1", "bfloat16", 31, marks=pytest.mark.main),
        pytest.param("2+1", "bfloat16", 401, marks=pytest.mark.long, id="large"),
    ],
)
def test_divided_rounds_have_the_bits_of_whole_ones_and_repair_nan(tmp_path, hosts, dtype, width):
    variables = {"LOCALSGD_WRAP": json.dumps({"settings": SETTINGS})}
    if width > 400:
        variables = fixed(**SETTINGS[1])
    job = Job(["divided.py", dtype, str(width)], tmp_path, variables, hosts)
    run_forked([job], wrapped=True)
    ranks = [job.result(f"weights-{it}.pt") for it in range(len(job.codes))]
    assert all(it["divided"].equal(it["whole"]) for it in ranks)
    first_host = ranks[: int(hosts[0])]
    of_rounds = [*zip(*(it["shares of divided"] for it in first_host), strict=True)]
    divided = [shares for shares in of_rounds if sum(shares) == pytest.approx(1)]
    assert any(max(shares) < 1.1 / len(first_host) for shares in divided)
    assert {share for it in ranks for share in it["shares of whole"]} == {1}
    assert all(it["mishap"].isfinite().all() for it in ranks)
    assert ranks[0]["mishap"].equal(ranks[1]["mishap"]) and "had NaN" in job.said
