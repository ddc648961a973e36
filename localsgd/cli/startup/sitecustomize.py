"""Ends all ranks when one ends of an error, in a job that does not start with Python.

Python imports this module at every start, since ``localsgd run`` puts its folder on ``PYTHONPATH``.
MPI waits for all ranks when a rank exits, and they may be waiting for it. A shell script may use
another environment, so this needs only the standard library, and runs with Python 3.6, too.
"""

import atexit
import os
import sys
import threading
from importlib import import_module
from typing import NoReturn

_status: object = None


class _Exit(SystemExit):
    """The error of ``sys.exit``, which ends the program unless the program catches it."""

    def __del__(self) -> None:
        global _status
        if sys._getframe().f_back is not None:
            # The program is still running.
            _status = None


def _exit(status: object = None) -> NoReturn:
    """``sys.exit``, which remembers how the program ends."""
    global _status
    if threading.current_thread() is not threading.main_thread():
        raise SystemExit(status)
    _status = status
    raise _Exit(status)


def _abort_if_failed() -> None:
    """Has MPI end the job, unless the program uses localsgd, which does."""
    if "mpi4py.MPI" in sys.modules and "localsgd.comm.transports.mpi" not in sys.modules:
        from mpi4py.run import set_abort_status

        set_abort_status(getattr(sys, "last_value", None) or _status)


def _import_hidden() -> None:
    """Imports the module of this name that Python would have found without this one."""
    this = sys.modules.pop(__name__)
    sys.path.remove(os.path.dirname(__file__))
    try:
        import_module(__name__)
    except ModuleNotFoundError:
        sys.modules[__name__] = this


# Such a job continues without a rank that fails.
if "LOCALSGD_FAULT_TOLERANT" not in os.environ:
    sys.exit = _exit
    atexit.register(_abort_if_failed)
import_module("localsgd_loopback").confine_open_mpi()
_import_hidden()
