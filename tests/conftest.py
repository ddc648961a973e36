"""What holds for every test: a time limit that says where each rank stood."""

from __future__ import annotations

import gc
import os
import shutil
import signal
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from localsgd.comm import native
from support.backends import under_mpi
from support.kernels import require_kernels
from support.watchdog import TEST_S, watched

# Tests of hosts and clusters use ``testbed``. Last on the path: ``import comm`` must not find the
# folder of that name here.
sys.path.append(str(Path(__file__).resolve().parents[1]))

# Tests start many processes, each of which would compile all sources anew; `make` does the same.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# With it, `print` writes each of its values by itself, and the lines of several ranks mix.
os.environ.pop("PYTHONUNBUFFERED", None)

# On a busy machine, torch's threads would spin for several times as long as small models compute.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")

# Jobs that a shell script starts in the background ignore SIGINT, which tests send.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# How long an example takes says more of what else the machine does.
settings.register_profile(
    "any machine", deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("any machine")

# Ranks tidy up their temporary files at once: each has a folder of its own for them.
OWN_ROOT = tempfile.mkdtemp(prefix="localsgd-tests-") if under_mpi() else None
if OWN_ROOT is not None:
    os.environ["PYTEST_DEBUG_TEMPROOT"] = OWN_ROOT

# The file from which `make test` sums its tests. A pytest that a test starts must not add to it.
COUNTS = os.environ.pop("LOCALSGD_TEST_COUNTS", None)

# The errors of the whole run, when those of a test are captured.
ERRORS = pytest.StashKey[int]()

# Comparisons with torch run where torch is.
collect_ignore = [] if find_spec("torch") else ["with_torch", "tuning/with_torch", "wrap"]


@pytest.fixture(params=["kernels", "numpy"])
def arithmetic(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs a test with the kernels and without them."""
    if request.param == "numpy":
        monkeypatch.setattr(native, "kernels", None)
    else:
        require_kernels()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--every",
        action="store_true",
        help="run every combination of a test's parameters, and every layout of hosts",
    )
    parser.addoption("--list", action="store_true", help="say of each test whether it is marked ci")


def pytest_report_collectionfinish(config: pytest.Config, items: list[pytest.Item]) -> list[str]:
    listed = items if config.getoption("--list") else []
    return [
        f"{it.nodeid.partition('[')[0]} ci={bool(it.get_closest_marker('ci'))}" for it in listed
    ]


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keeps as many combinations of a test's parameters as it takes to have each value once."""
    if config.getoption("--every"):
        return
    tests = defaultdict(list)
    for item in items:
        tests[item.nodeid.partition("[")[0]].append(item)
    kept = {item for combinations in tests.values() for item in each_value_once(combinations)}
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = [item for item in items if item in kept]


def each_value_once(combinations: list[pytest.Item]) -> Iterator[pytest.Item]:
    """Chooses what has most values that are missing, and of the others those used least."""
    values = {item: set(values_of(item)) for item in combinations}
    missing, used = set().union(*values.values()), Counter[object]()
    while missing:
        best = max(
            combinations,
            key=lambda item: (len(values[item] & missing), -sum(used[v] for v in values[item])),
        )
        missing -= values[best]
        used.update(values[best])
        yield best


def values_of(item: pytest.Item) -> Iterator[object]:
    """One value for each ``parametrize``, and for each argument that a hook gives."""
    params = dict(item.callspec.params) if hasattr(item, "callspec") else {"": None}
    for mark in item.iter_markers("parametrize"):
        names = mark.args[0].split(",") if isinstance(mark.args[0], str) else mark.args[0]
        yield id(mark), *(id(params.pop(name.strip())) for name in names)
    yield from ((name, id(value)) for name, value in params.items())


def pytest_configure(config: pytest.Config) -> None:
    # No output is captured here.
    config.stash[ERRORS] = os.dup(2)


def pytest_collection_finish() -> None:
    # Otherwise each full collection, and each search for a DDP wrapper, visits all tests and torch.
    gc.freeze()


def pytest_unconfigure() -> None:
    if OWN_ROOT is not None:
        shutil.rmtree(OWN_ROOT, ignore_errors=True)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    own = item.get_closest_marker("limit_s")
    with watched(item.nodeid, own.args[0] if own else TEST_S, item.config.stash[ERRORS]):
        return (yield)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Adds the time of a test to the file from which ``.ci/run`` prints the slowest."""
    if (path := os.environ.get("LOCALSGD_TEST_TIMES")) and report.duration > 1:
        with open(path, "a") as file:
            file.write(f"{report.duration:.0f} s {report.nodeid}\n")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Adds a line to ``COUNTS``; under MPI all ranks run the same tests, so only the first does."""
    if COUNTS and os.environ.get("PMIX_RANK", os.environ.get("PMI_RANK", "0")) == "0":
        counts = [len(terminalreporter.stats.get(key, ())) for key in ("passed", "skipped")]
        with open(COUNTS, "a") as file:
            print(*counts, file=file)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """Ends the whole job when a test fails on one rank: the others may wait for it for ever."""
    report = yield
    if report.failed and under_mpi():  # type: ignore[attr-defined]
        from mpi4py import MPI

        print(f"rank {MPI.COMM_WORLD.rank}: {item.nodeid}", file=sys.__stderr__)
        print(report.longreprtext, file=sys.__stderr__, flush=True)  # type: ignore[attr-defined]
        MPI.COMM_WORLD.Abort(1)
    return report
