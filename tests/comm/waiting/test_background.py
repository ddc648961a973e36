"""Work in the background: whose errors are known to somebody."""

from __future__ import annotations

import threading

import pytest

from localsgd.comm.waiting import Background

pytestmark = pytest.mark.main


@pytest.mark.parametrize("error", [KeyError("no such batch"), TimeoutError("no answer")])
def test_an_error_is_unseen_until_somebody_has_waited_for_it(error: Exception) -> None:
    """A ``TimeoutError`` of the work's own is no wait that was too long."""

    def work() -> None:
        raise error

    background = Background()
    request = background.start(work)
    background.drain()
    assert background.is_unseen(error)
    with pytest.raises(type(error)) as raised:
        request.wait(timeout_s=0)
    assert raised.value is error
    assert not background.is_unseen(error)
    background.close()


def test_a_wait_that_is_too_long_says_so() -> None:
    goes_on, background = threading.Event(), Background()
    request = background.start(lambda: goes_on.wait() and None)
    with pytest.raises(TimeoutError, match="the work is still running after 0 s"):
        request.wait(timeout_s=0)
    goes_on.set()
    request.wait()
    background.close()
