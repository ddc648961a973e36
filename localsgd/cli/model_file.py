"""The file that ``localsgd export`` writes."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from safetensors.numpy import save_file

from localsgd.comm.communicator import Array


def write_model(arrays: dict[str, Array], path: Path, metadata: Mapping[str, str]) -> None:
    """Writes safetensors that transformers accepts too; the file appears at once."""
    draft = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        draft.touch()
        mode = draft.stat().st_mode
        save_file(arrays, draft, {"format": "pt", **metadata})
        # safetensors 0.8 ignores the umask, and some file systems have no modes.
        with suppress(OSError):
            draft.chmod(mode)
        draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)
