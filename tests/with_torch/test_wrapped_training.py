"""The training under ``localsgd wrap`` of ``make test``; ``wrap/`` has the slow ones."""

from wrapped_jobs import SYNCHRONOUS, Job, assert_like_ddp, fixed, run_forked


def test_an_unchanged_script_gives_the_weights_of_ddp_and_learns_in_local_steps(tmp_path):
    modes = {"ddp": {}, "synchronous": SYNCHRONOUS, "local": fixed(period=4, bits=8)}
    jobs = [Job(["own_loop_resumes.py", "2"], tmp_path / it, modes[it], "1+1") for it in modes]
    run_forked(jobs[:1], wrapped=False)
    run_forked(jobs[1:], wrapped=True)
    assert_like_ddp(*(job.result() for job in jobs))
