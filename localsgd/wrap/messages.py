"""Messages for users of the command, who never see the ``AutoSGD`` that it makes."""

from __future__ import annotations

import logging
import os
import re

import torch.distributed as dist

from localsgd.comm.support.log import log

_LINE = re.compile(r"AutoSGD\(optimizer, model=model, settings=(\{.*\})\)")
_ADVICE = {
    "pass settings={}": "pass --settings {}",
    "synchronous=False": "--local-steps",
    "; or use Checkpoints, which sends it": "",
}
_SAID: set[str] = set()


def say_once(message: str, level: int = logging.WARNING) -> None:
    """Logs a message on rank 0, unless it has been logged before."""
    is_first = dist.get_rank() == 0 if dist.is_initialized() else os.getenv("RANK", "0") == "0"
    if is_first and message not in _SAID:
        log.log(level, message)
    _SAID.add(message)


def show_line_as_flag(record: logging.LogRecord) -> bool:
    """A filter for the logger: turns advice for Python into advice for the command."""
    if isinstance(record.msg, str):
        record.msg = _LINE.sub(r"--settings '\1'", record.msg)
        for of_python, of_command in _ADVICE.items():
            record.msg = record.msg.replace(of_python, of_command)
    return True


def announce_stages() -> None:
    """Takes back the promise that a logged line repeats the job."""
    say_once(
        "this job has several stages, each with its own settings and step count, so no single "
        "--settings repeats it",
        logging.INFO,
    )
    _ADVICE["To repeat this run:"] = "The settings of this stage:"
