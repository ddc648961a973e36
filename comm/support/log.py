"""The logger ``localsgd``, which writes to standard error unless the program changes it."""

from __future__ import annotations

import logging
import sys


class _StandardError(logging.Handler):
    """Writes to the current ``sys.stderr`` in one call, so that lines of ranks do not mix."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            sys.stderr.write(f"{self.format(record)}\n")
            sys.stderr.flush()
        except (AttributeError, OSError, ValueError):
            self.handleError(record)


log = logging.getLogger("localsgd")
if not log.level:
    log.setLevel(logging.INFO)
# A program may have configured the logger before it imports this package.
if not log.handlers:
    _handler = _StandardError()
    _handler.setFormatter(logging.Formatter("localsgd: %(message)s"))
    log.addHandler(_handler)
    log.propagate = False
