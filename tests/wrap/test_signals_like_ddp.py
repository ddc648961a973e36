"""Who has a handler, who gets the signal, what it does, and where rank 0 is: against DDP."""

import json
import signal
from itertools import product

import pytest

from support.wrapped_jobs import Job, fixed, run_forked

pytestmark = pytest.mark.ci

BOTH = [0, 1]
# The ranks with a handler, and those that get the signal.
RANKS = [(BOTH, BOTH), (BOTH, [0]), (BOTH, [1]), ([0], BOTH), ([0], [0])]
ACTIONS = ["flag", "sys.exit", "os._exit"]
TRAINING = ["forward", "backward", "before a round"]
WAITING = ["evaluation", "round", "collective"]
FAILING = [
    "dying loader",
    *(f"failing {it}" for it in ("loader", "backward", "round", "collective")),
]
ENDING = ["removing the handler", "destroying the group", "sys.exit", "os._exit"]


def run_situations(folder, situations, delay, *, wrapped):
    """For each situation and rank, its events with their steps."""
    folder.mkdir()
    (folder / "situations.json").write_text(json.dumps(situations))
    variables = {**fixed(period=8, delay=delay), "LOCALSGD_HOSTS": "1+1"}
    job = Job(["preemptions.py", 4 * wrapped], folder, variables, "1")
    run_forked([job], wrapped=wrapped)
    assert job.codes == [0], job.said
    codes = json.loads((folder / "codes.json").read_text())
    hung = [situations[index // 2] for index, code in enumerate(codes) if code == -signal.SIGALRM]
    assert not hung, str(hung)
    return [
        [
            [line.split() for line in (folder / f"{number}/events-{rank}").read_text().splitlines()]
            for rank in BOTH
        ]
        for number in range(len(situations))
    ]


def is_like_ddp(situation, of_ddp, of_wrap):
    handlers, signaled, _, place = situation
    for rank in BOTH:
        # No process can do anything before SIGKILL.
        if rank == 1 and place in ("failing round", "failing collective"):
            continue
        expected, events = ([name for name, _ in job[rank]] for job in (of_ddp, of_wrap))
        calls = int(rank in handlers and rank in signaled)
        if not events.count("handler") == expected.count("handler") == calls:
            return False
        if (calls and events[0] != "handler") or events.count("saved") < expected.count("saved"):
            return False
    if handlers == signaled == BOTH and place in TRAINING:
        return of_wrap[0] == of_wrap[1]
    return True


def assert_like_ddp(folder, situations, delay=0):
    of_ddp = run_situations(folder / "ddp", situations, delay, wrapped=False)
    of_wrap = run_situations(folder / "wrap", situations, delay, wrapped=True)
    wrong = [row for row in zip(situations, of_ddp, of_wrap, strict=True) if not is_like_ddp(*row)]
    assert not wrong, "\n".join(map(str, wrong))


@pytest.mark.main
def test_hosts_at_different_steps_save_at_one_and_a_lone_handler_runs(tmp_path):
    situations = [
        (BOTH, BOTH, "os._exit", "forward"),
        ([0], BOTH, "sys.exit", "forward"),
        (BOTH, BOTH, "sys.exit", "failing round"),
    ]
    assert_like_ddp(tmp_path, situations)


@pytest.mark.long
@pytest.mark.parametrize("places", [WAITING + TRAINING, FAILING, ENDING], ids=lambda it: it[0])
@pytest.mark.parametrize("action", ACTIONS)
def test_a_handler_runs_once_and_saves_what_it_does_with_ddp(tmp_path, places, action):
    assert_like_ddp(tmp_path, [(*ranks, action, place) for ranks, place in product(RANKS, places)])


@pytest.mark.long
def test_a_round_in_the_background_loses_no_checkpoint(tmp_path):
    rows = product(["round", "failing round", "before a round"], ACTIONS)
    assert_like_ddp(tmp_path, [(BOTH, BOTH, action, place) for place, action in rows], delay=2)
