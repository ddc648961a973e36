"""The methods that a plan compares, in order of preference.

The order is by how much a method changes training: first synchronous steps, which equal one worker
with all samples; then frequent exact averages; averages that arrive late; long periods, which need
an outer optimizer; and last, compressed ones. Settings are those of the papers, if these give any.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from localsgd.comm import Codec, codecs
from localsgd.tuning.setting import CODECS, Setting

INNER = "optim.AdamW(params, lr=4e-4)"
# How data is compressed between hosts, by the name in a table: the codec, and the code for it.
_CODECS: Mapping[str, tuple[Codec | None, str]] = {
    "": (None, ""),
    "int8": (codecs.Int8(4096), ", compress=localsgd.codecs.Int8(4096)"),
    "4 bits": (codecs.E3M0(4096), ", compress=localsgd.codecs.E3M0(4096)"),
}


@dataclass(frozen=True)
class Candidate:
    """One method with its settings.

    Attributes:
        method: the method's name.
        settings: the settings as text.
        line: the Python code that creates it from ``params``, with ``localsgd`` and ``optim``
            imported.
        period: steps from one round of all workers to the next, or from a fragment's round to its
            next.
        host_period: steps between rounds within each host; 0 if there are none.
        fragments: the number of parts that are synchronized separately.
        delay: steps during which a round may run in the background, at most until the next one.
        codec: how data is compressed between hosts.
        exact: whether the result equals training by one worker with all samples.
        waits: whether all workers wait for the slowest in a round.
        outer: whether there is an outer optimizer.
        direct: whether every host sends its whole change to all others.
    """

    method: str
    settings: str
    line: str
    period: int
    host_period: int = 0
    fragments: int = 1
    delay: int = 0
    codec: Codec | None = None
    exact: bool = False
    waits: bool = True
    outer: bool = False
    direct: bool = False

    def __str__(self) -> str:
        return f"{self.method} ({self.settings})"

    def rounds(self, steps: int) -> int:
        """The number of rounds of all workers and all parameters in this many steps."""
        return -(-steps // self.period) if self.host_period else steps // self.period

    def host_rounds(self, steps: int) -> int:
        """The number of rounds within hosts in this many steps."""
        if not self.host_period:
            return 0
        # If both are due after a step, only the round of all workers takes place.
        return -(-steps // self.host_period) - self.rounds(steps)


def catalogue(
    steps: int, hosts: int, workers: int, *, decoupled: bool = False
) -> Iterator[Candidate]:
    """The methods that make sense on a cluster, in order of preference.

    Args:
        steps: the number of steps in the training.
        hosts, workers: the number of hosts, and of workers per host.
        decoupled: whether to include asynchronous training, if there is only one host.
    """
    yield Candidate(
        "synchronous",
        "gradients, every step",
        f"training = localsgd.LocalSGD({INNER}, period=1, synchronous_steps={steps}, "
        "gradients=localsgd.GradientStage())",
        period=1,
        exact=True,
    )
    levels = hosts > 1 and workers > 1
    if levels:
        yield _hierarchical(1, 16)
    yield _periodic("local SGD", "LocalSGD", 4)
    yield _periodic("local SGD", "LocalSGD", 16)
    if levels:
        yield _hierarchical(4, 64)
    yield _periodic("local SGD", "LocalSGD", 64)
    yield _periodic("overlapped", "OverlappedSGD", 16, delay=4)
    yield _periodic("overlapped", "OverlappedSGD", 64, delay=16)
    yield _periodic("DiLoCo", "DiLoCo", 100)
    yield _periodic("streaming", "StreamingDiLoCo", 100, fragments=4, delay=5)
    yield _periodic("DiLoCo", "DiLoCo", 500)
    if hosts > 1:
        yield _periodic("local SGD", "LocalSGD", 64, codec="int8")
        yield _periodic("streaming", "StreamingDiLoCo", 100, fragments=4, delay=5, codec="4 bits")
        yield _periodic("DiLoCo", "DiLoCo", 500, codec="4 bits")
    if decoupled and hosts == 1:
        yield _periodic("decoupled", "DecoupledDiLoCo", 100, fragments=4, delay=5, waits=False)


def automatic(setting: Setting, *, has_levels: bool, waiting: float) -> Candidate:
    """``AutoSGD`` with the setting that it chooses; ``has_levels``: hosts have several workers."""
    words = ["gradients, every step" if setting.period is None else f"period {setting.period}"]
    words += [f"{setting.fragments} fragments"] * (setting.fragments > 1)
    words += [f"delay {setting.delay}"] * bool(setting.delay)
    words += [f"{setting.bits} bits"] * bool(setting.bits)
    # Gradients in 4 and 2 bits go from each host to all others, as direct rounds do.
    is_exchanged = setting.period is None and setting.bits in (4, 2)
    option = "" if math.isclose(waiting, 0.1) else f", waiting={waiting:.3g}"
    option += ", synchronous=False" * (setting.period is not None)
    return Candidate(
        "automatic",
        ", ".join(words),
        f"training = localsgd.AutoSGD({INNER}{option})",
        period=setting.period or 1,
        host_period=int(has_levels and setting.period is not None),
        fragments=setting.fragments,
        delay=setting.delay,
        codec=CODECS[setting.bits] if is_exchanged and setting.bits else setting.codec,
        exact=setting == Setting(),
        outer=bool(setting.outer_momentum),
        direct=setting.direct or is_exchanged,
    )


def _hierarchical(host_period: int, period: int) -> Candidate:
    levels = f'{{{host_period}: "host", {period}: "world"}}'
    return Candidate(
        "hierarchical",
        f"host {host_period}, all {period}",
        f"training = localsgd.PostLocalSGDOptimizer({INNER}, "
        f"localsgd.HierarchicalModelAverager({levels}))",
        period=period,
        host_period=host_period,
    )


def _periodic(
    method: str,
    function: str,
    period: int,
    *,
    fragments: int = 1,
    delay: int = 0,
    codec: str = "",
    waits: bool = True,
) -> Candidate:
    """A method that ``localsgd`` has a function for, with a round every ``period`` steps."""
    settings, arguments = f"period {period}", f"period={period}"
    if fragments > 1:
        settings, arguments = f"{settings}, {fragments} fragments", f"{arguments}, {fragments=}"
    if delay:
        settings, arguments = f"{settings}, delay {delay}", f"{arguments}, {delay=}"
    compression, code = _CODECS[codec]
    return Candidate(
        method,
        f"{settings}, {codec}" if codec else settings,
        f"training = localsgd.{function}({INNER}, {arguments}{code})",
        period=period,
        fragments=fragments,
        delay=delay,
        codec=compression,
        waits=waits,
        outer="DiLoCo" in function,
    )
