"""The file that ``localsgd export`` writes."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from glob import escape
from pathlib import Path
from threading import current_thread, main_thread
from uuid import uuid4

from localsgd.comm.communicator import Array
from localsgd.operations.checkpoint.tensor_files import content_of


def write_model(arrays: Mapping[str, Array], path: Path, metadata: Mapping[str, str]) -> None:
    """Writes safetensors that transformers accepts too; the file appears at once."""
    pieces = content_of(arrays, {"format": "pt", **metadata})
    if path.exists() and not path.is_file():
        with path.open("wb") as pipe:
            pipe.writelines(pieces)
        return
    target = path.resolve()
    if not target.parent.is_dir():
        raise FileNotFoundError(f"{path} cannot be written: there is no folder {path.parent}")
    prefix = f".{target.name}.draft-"
    # An export that was killed could not remove its own.
    for left in target.parent.glob(f"{escape(prefix)}*"):
        with suppress(OSError):
            left.unlink()
    draft = target.with_name(prefix + uuid4().hex[:8])
    with _exiting_at_signals():
        try:
            with draft.open("wb") as file:
                file.writelines(pieces)
            draft.replace(target)
        finally:
            draft.unlink(missing_ok=True)


@contextmanager
def _exiting_at_signals() -> Iterator[None]:
    """Lets signals that would end the process at once raise SystemExit."""
    with ExitStack() as handlers:
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1):
            if signal.getsignal(number) is signal.SIG_DFL and current_thread() is main_thread():
                signal.signal(number, lambda number, _: sys.exit(128 + number))
                handlers.callback(signal.signal, number, signal.SIG_DFL)
        yield
