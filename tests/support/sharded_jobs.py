"""Runs ``ddp_programs/sharded.py`` on two hosts, with and without ``--shard-per-host``."""

import json

from support.wrapped_jobs import SLOW_LINK, Job, assert_no_fallback, run_forked

MODES = {
    "plain": {},
    "exact": {"LOCALSGD_WRAP": json.dumps({"shard_per_host": True, "settings": {}})},
    "local": {
        **SLOW_LINK,
        "LOCALSGD_WRAP": json.dumps({"shard_per_host": True, "synchronous": False}),
    },
}
# Hosts are equal after every second step.
PERIOD_2 = {"LOCALSGD_WRAP": json.dumps({"shard_per_host": True, "settings": {0: {"period": 2}}})}


def run(folder, mode, *names, hosts="2+2", imports=(), **variables):
    job = Job(["sharded.py", *names], folder, {**MODES[mode], **variables}, hosts)
    imports = ["torch.distributed.checkpoint.state_dict", *imports]
    run_forked([job], wrapped=mode != "plain", imports=imports)
    return job


def figures(*arguments, **options):
    """Those of the first rank of each host."""
    job = run(*arguments, **options)
    assert_no_fallback(job.said)
    return job.result("figures-0.pt"), job.result("figures-2.pt")


def assert_close(own, plain):
    """Means are summed in another order."""
    for name in ("weights", "norms"):
        assert (own[name] - plain[name]).abs().max() < 1e-5, name


def assert_refused(errors, remedies):
    for error, remedy in zip(errors, remedies, strict=True):
        assert error.startswith("--shard-per-host needs") and remedy in error, errors


def assert_learns(own, plain):
    assert (own["weights"] - plain["weights"]).abs().max() > 1e-3
    assert own["fall"] > 0.5 * plain["fall"]
    assert own["foreign"] @ plain["foreign"] > 0.25 * plain["foreign"].square().sum()
