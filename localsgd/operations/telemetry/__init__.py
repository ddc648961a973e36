"""Monitoring: logs of every rank, a timeline, and a report.

Each rank appends JSON lines to ``rank-R.jsonl``. Times are seconds of the rank's own clock, and NaN
and infinity are ``null``. By their ``kind``, lines have these fields:

- ``run``: ``rank``, ``size``, ``layout``, ``host``, ``averager``; ``offset_s`` to the clock of
  rank 0, accurate to ``error_s``; ``step``, ``total_steps``, ``warmup_steps``, ``has_outer_step``,
  ``has_codec``.
- ``load``: the ``step`` at which the job begins instead, since it has then loaded a state.
- ``step``: ``step``, ``at_s``, totals of ``sent``, ``host_bytes``, ``waited_s`` and ``comm_calls``,
  and what was logged.
- ``round``, ``flush``: ``step``, ``workers``, ``is_global``, ``delay``, ``begin_s`` and ``end_s``
  of the pause, ``calls``, ``comm_s``, ``waited_s``, bytes, and ``total_waited_s`` in all calls so
  far; with ``spread``: ``distance2``, ``cosine``, ``moved2``.
- ``save``: ``step``, and a pause for a checkpoint that ``took_s`` and ended ``at_s``.
- ``merge``, ``merge in flush``: ``fragment``, ``round``, ``at_s``, ``took_s``, ``quorum_s``,
  ``grace_s``, and each copy in ``who``.
- ``take``, for a merge that a worker applies: ``fragment``, ``round``, ``step``, ``at_s``, ``how``,
  ``copies``, and in steps its ``age`` and ``since`` the last.
- ``end``: totals, as in ``comm.traffic``, and the name of an ``error`` that has ended training.

Lines of steps, rounds, saves and the end also have the seconds so far in averages of gradients and
in saves, ``gradients_s`` and ``saving_s``, unless these are 0.

A resumed job appends to the same files. One job at a time can write to a folder. If the disk is
full, training continues without telemetry.
"""

from localsgd.operations.telemetry.automatic import FOLDER
from localsgd.operations.telemetry.lines import RoundLine, Run, StepLine
from localsgd.operations.telemetry.live import TERMINAL
from localsgd.operations.telemetry.reading import folders_of_runs, read_runs
from localsgd.operations.telemetry.report import write_page
from localsgd.operations.telemetry.telemetry import Telemetry
from localsgd.operations.telemetry.timeline import timeline

__all__ = [
    "FOLDER",
    "TERMINAL",
    "RoundLine",
    "Run",
    "StepLine",
    "Telemetry",
    "folders_of_runs",
    "read_runs",
    "timeline",
    "write_page",
]
