"""``localsgd replay``: replays a recorded run and reports whether the result is the same.

The ranks read the run. After each flush they write their progress to a folder on this host.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from localsgd.averagers.decoupled import NOTES, REPLAY, Replayed, noted_in, records_in
from localsgd.checks import checked_count
from localsgd.cli.attempt import JobOptions
from localsgd.cli.launching import launched
from localsgd.cli.messages import LaunchError, say
from localsgd.cli.monitoring import environment
from localsgd.comm.topology import MOST_RANKS

# A network for simulations whose times do not matter.
_ANY_NETWORK = "host=1GB/s,1us; between=1GB/s,1us"


class Verdict:
    """The result of a replay.

    Attributes:
        run: the folder of the run; None without one.
        size: the number of workers in the run; None without one.
        noted: how far each record was replayed, once the job has ended.
    """

    def __init__(self, run: Path | None) -> None:
        """
        Raises:
            FileNotFoundError, ValueError: if ``run`` is not a recorded run.
        """
        self.run, self.noted = None if run is None else run.resolve(), list[Replayed]()
        self._records = {} if self.run is None else records_in(self.run)
        self.size = max(self._records.values(), default=None)
        if self.size is not None:
            checked_count(f"the workers of {run}", self.size, at_least=1, at_most=MOST_RANKS)

    def check_size(self, option: str, ranks: int | None) -> int | None:
        """The number of workers, which is that of the run.

        Raises:
            ValueError: if the user asked for another number.
        """
        if self.size is not None and ranks not in (None, self.size):
            raise ValueError(f"{option} must be the {self.size} workers of {self.run}, got {ranks}")
        return self.size or ranks

    def simulated(
        self, workers: int | None, hosts: str | None, network: str | None
    ) -> dict[str, Any]:
        """The arguments of a simulation.

        Raises:
            ValueError: if a necessary option is missing.
        """
        workers = self.check_size("--workers", workers)
        if self.size is not None:
            hosts, network = hosts or str(self.size), network or _ANY_NETWORK
        for option, value in (("--workers", workers), ("--network", network)):
            if value is None:
                raise ValueError(f"{option} must be given, unless a run is replayed")
        return {"workers": workers, "hosts": hosts, "network": network}

    def said(self, code: int) -> int:
        """Prints whether everything was replayed; returns the exit code, given that of the job."""
        if self.run is None or code != 0:
            return code
        began = {noted.folder for noted in self.noted}
        lines = [
            f"{folder} was not replayed: no averager with that log= was created"
            for folder in self._records
            if str(folder) not in began
        ]
        for noted in self.noted:
            if noted.flushes < noted.recorded:
                whose = f" of worker {noted.worker}" if noted.worker else ""
                lines.append(
                    f"{noted.folder} has {noted.recorded} flushes{whose}, of which {noted.flushes} "
                    "were replayed"
                )
        if lines:
            say("\nlocalsgd: ".join(lines))
            return 1
        for folder, size in self._records.items():
            say(self._equal(folder, size))
        return 0

    def _equal(self, folder: Path, size: int) -> str:
        of_it = [noted for noted in self.noted if noted.folder == str(folder)]
        recorded = next(noted.recorded for noted in of_it if not noted.worker)
        later = sum(noted.worker > 0 for noted in of_it)
        said = f"{folder} was replayed"
        if later:
            said += f", with {later} that joined later"
        if not recorded:
            return f"{said}; it has no flush, so nothing was compared"
        flushes = "its flush" if recorded == 1 else f"each of its {recorded} flushes"
        plural = "" if size == 1 else "s"
        return f"{said}: after {flushes} the parameters are equal on {size} worker{plural}"


@contextmanager
def again(verdict: Verdict) -> Iterator[None]:
    """Programs that start within this context replay the run, if there is one."""
    if verdict.run is None:
        yield
        return
    with tempfile.TemporaryDirectory(prefix="localsgd-replay-") as notes:
        try:
            with environment({REPLAY: str(verdict.run), NOTES: notes}):
                yield
        finally:
            verdict.noted = noted_in(Path(notes))


def replayed(run: Path, options: JobOptions) -> int:
    """Replays a run; the exit code is not 0 if the job fails or not everything was replayed."""
    if not options.command:
        raise LaunchError("say what was run, as in: localsgd replay runs/a train.py")
    try:
        verdict = Verdict(run)
        ranks = verdict.check_size("-n", options.ranks)
    except (OSError, ValueError) as error:
        raise LaunchError(str(error)) from None
    with again(verdict):
        code = launched(replace(options, ranks=ranks))
    return verdict.said(code)
