"""A job from its start to its end: signals, and ranks that do not heed them."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from cli.jobs import SHARED, ignoring, waiting_job
from localsgd.comm.meeting import state_of
from support.watchdog import JOB_S

# The mask is set before MPI starts threads, which inherit it.
IGNORE_SIGTERM = (
    "import signal\n"
    "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
    "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])\n"
)
ANSWER_SIGUSR1 = "signal.sigwait([signal.SIGUSR1])\nos.write(1, b'got it\\n')\n"


@pytest.mark.long
def test_a_job_under_nohup_passes_user_signals_on_and_ends_with_sigterm(tmp_path: Path) -> None:
    """SIGHUP is ignored: the exit code would be that of the first signal that ends the job.

    So is SIGINT, as in a job that a shell script has started in the background.

    The ranks ignore SIGTERM, for which MPICH's mpirun would wait for ever. A segment that another
    job has made meanwhile, and that no process has mapped yet, is kept.
    """
    other = SHARED / f"mpich_shm_{os.getpid()}_other"
    with (
        ignoring(signal.SIGHUP),
        ignoring(signal.SIGINT),
        waiting_job(tmp_path, IGNORE_SIGTERM, ANSWER_SIGUSR1) as job,
    ):
        other.touch()
        try:
            job.launcher.send_signal(signal.SIGUSR1)
            assert job.launcher.stdout is not None
            assert [job.launcher.stdout.readline() for _ in range(2)] == ["got it\n"] * 2
            job.launcher.send_signal(signal.SIGHUP)
            job.launcher.send_signal(signal.SIGINT)
            job.launcher.terminate()
            assert job.launcher.wait(JOB_S) == 128 + signal.SIGTERM
            assert job.all_end()
            assert job.files_left() == []
            assert other.exists()
        finally:
            other.unlink(missing_ok=True)


@pytest.mark.long
@pytest.mark.parametrize("then", [signal.SIGCONT, signal.SIGKILL])
def test_a_job_stops_with_its_command_and_continues(tmp_path: Path, then: signal.Signals) -> None:
    """As after Ctrl-Z and ``fg``. It ends if the stopped command is killed."""
    with waiting_job(tmp_path) as job:
        job.launcher.send_signal(signal.SIGTSTP)
        assert os.WIFSTOPPED(os.waitpid(job.launcher.pid, os.WUNTRACED)[1])
        while {state_of(pid) for pid in job.ranks} != {"T"}:
            pass  # they stop once they get a processor
        job.launcher.send_signal(then)
        job.launcher.terminate()
        ended = -signal.SIGKILL if then == signal.SIGKILL else 128 + signal.SIGTERM
        assert job.launcher.wait(JOB_S) == ended
        assert job.all_end()


@pytest.mark.long
def test_an_interrupt_ends_the_job(tmp_path: Path) -> None:
    """The exit code is the one of a program that the signal ended, 128 + n."""
    with waiting_job(tmp_path) as job:
        job.launcher.send_signal(signal.SIGINT)
        assert job.launcher.wait(JOB_S) == 128 + signal.SIGINT
        assert job.all_end()


def test_killed_guard_leaves_no_process(tmp_path: Path) -> None:
    with waiting_job(tmp_path) as job:
        os.kill(job.guard, signal.SIGKILL)
        assert job.launcher.wait(JOB_S) == 128 + signal.SIGKILL
        assert job.all_end()
