"""A program's signal handlers under ``wrap``, while its hosts are at different steps."""

import json
import re
import signal
import sys
import threading
from itertools import count
from pathlib import Path
from statistics import median

import pytest
import torch
from torch.distributed.run import get_args_parser

from localsgd import run_threads, solo
from localsgd.frameworks.stopping import Stopping
from localsgd.wrap.handlers import Handlers
from support.watchdog import WAIT_S
from support.wrapped_jobs import run_signaled

pytestmark = [pytest.mark.main, pytest.mark.ci]


@pytest.mark.long
@pytest.mark.parametrize(("name", "hosts"), [("SIGTERM", "2+2"), ("SIGINT", "2")])
def test_all_ranks_see_a_signal_once_in_the_step_after_the_fastest(tmp_path, name, hosts):
    found, _ = run_signaled(tmp_path, "stops", name, hosts=hosts)
    assert all(seen == [8] for seen in found), found


def test_no_thread_uses_the_network_once_the_agreements_are_closed():
    """A process aborts if its thread for signals is inside gloo when Python shuts down."""
    is_sending, is_closed, events = threading.Event(), threading.Event(), []

    def announce(record, dest):
        is_sending.set()
        is_closed.wait(0.5)
        events.append("sent")

    def work(comm):
        stopping = Stopping(comm)
        if comm.rank == 0:
            stopping._channel.announce = announce
            stopping._channel.check = lambda ranks: events.append("checked")
            threading.Thread(target=stopping.share, args=("signal", 1)).start()
            assert is_sending.wait(WAIT_S)
            stopping.close()
            events.append("closed")
            is_closed.set()
            stopping.share("signal", 2)
            assert not stopping.can_agree()
        else:
            stopping.close()
        comm.barrier()

    run_threads(2, work)
    assert events == ["sent", "closed"]


def test_a_handler_that_exits_during_a_step_leaves_the_agreements_to_other_threads():
    """Python runs handlers when a function begins. A held lock would hang the rank's exit."""
    stopping = Stopping(solo())

    def is_interrupted(at_call):
        calls = count()

        def handler(frame, event, argument):
            if event == "call" and next(calls) == at_call:
                sys.exit()

        try:
            sys.setprofile(handler)
            stopping.after_step()
        except SystemExit:
            return True
        finally:
            sys.setprofile(None)
        return False

    at_call = 0
    while is_interrupted(at_call):
        other = threading.Thread(target=stopping.can_agree, daemon=True)
        other.start()
        other.join(WAIT_S)
        assert not other.is_alive(), at_call
        at_call += 1
    assert at_call > 2
    stopping.close()


def test_a_rank_without_steps_takes_the_records_of_many_ranks_without_long_pauses():
    """gloo hands over one record at a time, and a signal is held only once all have arrived."""
    stopping, pauses, has_all = Stopping(solo()), [], threading.Event()
    records = [json.dumps([stopping._name, "handlers", rank, 1]) for rank in range(1, 16)]
    wait = stopping._closed.wait

    def news():
        if not records:
            has_all.set()
        return [records.pop()] if records else []

    def pause(seconds):
        if 0 < len(records) < 15:
            pauses.append(seconds)
        return wait(seconds)

    stopping._closed.wait, stopping._channel.news = pause, news
    assert has_all.wait(WAIT_S)
    stopping.close()
    assert len(stopping.shared("handlers")) == 15
    assert len(pauses) == 14 and median(pauses) <= 0.01


@pytest.mark.long
def test_a_later_signal_is_held_again(tmp_path):
    (slow, fast), _ = run_signaled(tmp_path, "continues")
    assert slow == fast and slow[0] >= 7 and slow[1] >= slow[0] + 7


@pytest.mark.long
def test_a_signal_arrives_without_further_steps_and_a_second_one_at_once(tmp_path):
    (first, second), _ = run_signaled(tmp_path, "without_steps")
    assert first == {"alone": [0, 1], "all": [0, 1], "twice": [2, 2]}
    assert second == {"alone": [0, 0], "all": [0, 1], "twice": [0, 0]}


def test_without_a_handler_nothing_changes(tmp_path):
    assert run_signaled(tmp_path, "without_handler")[0] == [True, True]


@pytest.mark.long
def test_handlers_run_once_in_an_event_loop(tmp_path):
    assert run_signaled(tmp_path, "in_event_loop")[0] == [[1, 1], [0, 0]]


@pytest.mark.long
def test_a_handler_may_call_the_one_that_it_has_replaced(tmp_path):
    (slow,), (fast,) = run_signaled(tmp_path, "chains")[0]
    assert slow == fast >= 7


@pytest.mark.long
@pytest.mark.parametrize(("name", "waits"), [("SIGUSR1", True), ("SIGTERM", False)])
def test_only_an_early_warning_waits_for_a_host_beyond_the_limit(tmp_path, name, waits):
    (slow,), (fast,) = run_signaled(tmp_path, "catches_up", name)[0]
    assert (slow == fast) == waits


@pytest.mark.long
def test_a_handler_that_is_renewed_in_each_step_stops_all_ranks_at_one(tmp_path):
    slow, fast = run_signaled(tmp_path, "renews")[0]
    assert slow == fast == [fast[-1]] * 2 and fast[-1] >= 7


@pytest.mark.long
def test_a_held_handler_runs_before_it_is_replaced(tmp_path):
    assert run_signaled(tmp_path, "postpones")[0] == [1, 1]


def test_another_handler_with_the_same_decorator_does_not_take_over_a_held_signal():
    calls = []
    handlers = Handlers()
    handlers.held[signal.SIGTERM] = torch.no_grad()(lambda *_: calls.append("save"))
    handlers._replace_held(signal.SIGTERM, torch.no_grad()(lambda *_: None))
    assert calls == ["save"]


class Stop:
    is_asked = False

    def __call__(self, *_):
        self.is_asked = True


@pytest.mark.parametrize(
    "handler_of",
    [lambda stop: stop, lambda stop: stop.__call__, lambda stop: lambda *_: stop()],
    ids=["object", "method", "closure"],
)
def test_an_evaluations_handler_of_the_same_kind_does_not_take_over_a_held_signal(handler_of):
    training = Stop()
    evaluation = Stop()
    handlers = Handlers()
    handlers.held[signal.SIGTERM] = handler_of(training)
    handlers._replace_held(signal.SIGTERM, handler_of(evaluation))
    handlers.deliver()
    assert training.is_asked and not evaluation.is_asked


@pytest.mark.long
def test_the_program_keeps_every_signal_that_it_handles(tmp_path):
    assert run_signaled(tmp_path, "handles_others")[0] == [[1, 2, 3]] * 2


def test_the_manual_recommends_a_signal_that_torchrun_survives():
    handled = get_args_parser().get_default("signals_to_handle")
    if handled is None:
        pytest.skip("this torchrun does not list its signals")
    page = (Path(__file__).parents[2] / "docs/cluster.md").read_text()
    (name,) = re.findall(r"With `srun torchrun`, use `--signal=(\w+)@", page)
    assert f"SIG{name}" in handled and "SIGUSR1" not in handled
